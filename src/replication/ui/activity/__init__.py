"""Views of the agents and their calls, merged from the reports of all voters.

An allowed call is usually not in the audit log, so these modules read each voter's own verdict log. One voter may lie,
so they compare the voters' reports.

* `agents`, `calls`, `decisions`, `stream`: the lists and streams that the console and the commands show.
* `reader`, `cursor`, `reports`, `outcomes`: merge the verdict logs, and derive the outcome of each call.
* `voters`: sends one query to all voters.
"""
