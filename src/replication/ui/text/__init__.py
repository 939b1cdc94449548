"""Human-readable text shared by the CLI, the console and notifications.

* `describe`: the headline of a proposal, and the settings that a governance change modifies.
* `calls`: the one renderer of tool calls, agent names and restrictions.
* `findings`: the sentences that show findings.
* `status`: the progress of a vote and the execution status of an approved proposal.
* `labels`: the labels of outcomes and votes.
* `holds`: holds and releases.
* `entries`: parsing and summarizing audit entries.
"""
