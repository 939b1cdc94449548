"""The ledger's rules for the tool calls that enter the audit log: those in review, and those under a limit.

* `pending`: builds the proposal for a call in review, and checks the verdicts that it carries.
* `validate`: whether such a proposal, or a charge, takes effect in a given state.
* `totals`: the sums that limits bound.
* `grants`, `grant_table`: the rules for proposing and revoking grants, and the grants in force.
"""
