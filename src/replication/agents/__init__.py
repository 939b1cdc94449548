"""What stands between the cluster and the agents: those that watch, and those that are watched.

* `monitor`: the tools with which a language model speaks for one member, over the Model Context Protocol.
* `gate`: may this agent run? It asks files, and no node.
* `permits`: may it make this tool call? It asks all members, and takes each permit once.
* `follower`: keeps the signed list, which it gets from `sources`, in the `list_folder` that gates read.
* `executor`, `acting`, `action_log`: carrying decisions out.
* `gate_service`: the gate as a service that gateways ask before they let an agent's request through.
* `guard`: runs a program and ends it, with all that it has started, when a decision says so. `process_tree` finds,
  suspends and ends them.
* `frameworks`: the gate at the tool calls of agent frameworks.
"""
