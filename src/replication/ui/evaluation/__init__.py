"""The offline evaluation of policies, which `acp eval` and `acp policy test` perform.

* `traces`: reads trace files, and selects the calls that decide each run's score.
* `agentdojo`: converts a run that the AgentDojo benchmark logged to the trace format.
* `voters`: selects the policy of each voter.
* `replay`: gets every voter's verdict on every call, as a node does.
* `intervals`: confidence intervals for runs that share tasks.
* `scores`: applies the quorum rule, and computes the figures.
* `draft`: writes a first policy file from recorded calls.
* `cases`: converts `[[test]]` tables to the inputs of a policy.
* `tables`: the tables that the terminal and the report show.
* `page`: the self-contained HTML report.
"""
