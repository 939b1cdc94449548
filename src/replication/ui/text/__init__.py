"""Human-readable text shared by the CLI, the console and notifications.

* `describe`: the headline of a proposal, and the settings that a governance change modifies.
* `calls`: the one renderer of tool calls, agent names and restrictions.
* `findings`, `passages`, `review`: the objections to a call, the text that they quote, and who signed each of them.
* `status`: the progress of a vote and the execution status of an approved proposal.
* `labels`: the labels of outcomes and votes.
* `agents`, `holds`, `grants`: agents, their holds and releases, and remembered approvals.
* `entries`: parsing and summarizing audit entries.
* `recovery`: what a new cluster takes over from one that has lost its quorum.
"""
