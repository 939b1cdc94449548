"""What `acp run` puts around a program: a sandbox, an egress proxy, and a supervisor that enforces holds.

Start reading at `launcher`, which uses the other modules in this order:

* `presets`, `clone`: add the settings of a known coding agent, and a separate clone of the project.
* `broker`, `broker_main`, `follower`: start the process that serves the sandbox's sidecar socket and proxy.
* `planning`: decides which files and variables the program gets.
* `bubblewrap`, `seccomp`, `session`, `init`: build the sandbox from that plan, and start the program.
* `egress`: requests a permit for each of the program's connections.
* `job`, `streams`, `terminal`: relay the program's streams and signals.
* `supervisor`, `process_tree`, `cgroup`: suspend or end the program when the gate blocks its agent.
* `changes`: lists the changed files that could run code outside the sandbox later.
"""
