"""The logic of one voter's verdicts on tool calls. `replication.node.tool_calls` performs the I/O around it.

Before a verdict:

* `permit_evaluator`: checks a request, and turns the policy's result into a verdict.
* `restrictions`, `grants`: apply the agent's restrictions, and the grants in force.
* `denials`: remembers the calls that the policy has denied.

After a verdict:

* `verdict_memory`: the recent verdicts, which become this voter's votes on calls in review.
* `call_counts`, `quarantine`: the count of attacks, and the quarantines that it supports.
"""
