"""The enforcement point's side of permits: requesting, redeeming and auditing permits for tool calls.

* `client`: `PermitClient`, the enforcer behind it, and the store of redeemed permits.
* `transport`: the gRPC streams to all voters, and requests for human approval.
* `collector`: counts the voters' verdicts on each tool call, without I/O.
* `audit`: downloads and checks the voters' verdict logs.
"""
