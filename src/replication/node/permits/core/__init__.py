"""The logic of a voter's verdicts. It has no clock, I/O or randomness, so the simulator also runs it.

* `permit_evaluator`: checks a request, and turns the policy's result into a verdict.
* `restrictions`, `limits`: apply the agent's restrictions and the policy's limits.
* `denials`: remembers the calls that the policy has denied.
"""
