"""Views of the agents and their calls, merged from the reports of all voters.

An allowed call is usually not in the audit log, so these modules read each voter's *verdict log*, its own record of
the calls that it has judged. Up to f voters may lie, so a report counts as a fact only if f + 1 voters make it.

* `agents`, `calls`, `decisions`, `stream`: the lists and streams that the console and the commands show.
* `reader`, `cursor`, `reports`, `outcomes`: merge the verdict logs, and derive the outcome of each call.
* `limits`: what a quorum of voters would still permit under each limit.
* `seen`: the agents that have made calls.
* `history`, `summary`: the earlier uses of a value, and the totals of a list of calls.
* `audit`: downloads the proofs of what the voters report.
* `dissent`: tests the recent votes on proposals for shared dissent.
* `voters`: sends one query to all voters.
"""
