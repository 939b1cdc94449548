"""The supervisor of `acp supervise`, which starts a program and ends its processes when the cluster stops its agent.

It enforces holds, and does not isolate the program, which keeps its access to files and the network.

* `supervisor`: watches the gate, and decides when to suspend or end the program.
* `process_tree`, `cgroup`: do that to every process that the program has started.
"""
