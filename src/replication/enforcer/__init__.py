"""Everything that runs on an agent's host, and that lets the agent act only with the cluster's consent.

Code belongs here if it asks the voters, verifies their signatures or stops an agent. It never judges a call, because
only the voters evaluate policies. Code that runs inside the agent's own process belongs in `agent_consensus`.

May import: `api`, `protocol`, `consensus`.

Each row imports only from the rows below it:

* `sidecar`, `supervisor`: the HTTP server from which agents request permits, and the parent of a supervised program.
* `permits`: the collection of a quorum's verdicts on a call.
* `gate`: the verified status list, which says whether an agent may run at all.
"""
