"""The formats with which the voters check an agent's tool calls. Start reading at `permits`.

* `permits`: the request for one call, each voter's signed verdict, and the permit that a quorum of verdicts makes.
* `explanations`, `call_details`: why a voter objects to a call, and what the voter keeps about the call.
* `commands`: the parts of a call that enter the audit log.
* `charges`, `grants`: what a call adds to a limit, and a value that approvers have declared trustworthy.
* `transcript_cache`, `recordings`: the conversations that a node holds in memory, and those that it saves for tests.
"""
