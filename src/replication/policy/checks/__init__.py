"""The built-in checks of a tool call. Each returns findings, and none can allow a call.

`policy.file.policy` runs the checks. Each check counts its work against a `budget.Budget`.

* `origin`: finds the values that could have come from untrusted text.
* `secrets`: finds the secrets that a call would send.
* `argument_checks`: runs the checks `paths` and `sql` on the arguments that it selects, and sends commands to review.
* `labels`, `findings`, `explanations`: what a check knows about a tool, what it returns, and how that is reported.
"""
