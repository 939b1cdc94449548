"""The offline evaluation of policies on recorded agent runs, which `acp eval` performs.

* `traces`: reads trace files, and selects the calls that decide each run's score.
* `agentdojo`: converts a run that the AgentDojo benchmark logged to the trace format.
* `voters`: selects the policy of each voter.
* `replay`: gets every voter's verdict on every call, as a node does.
* `intervals`: confidence intervals for runs that share tasks.
* `scores`: applies the quorum rule, and computes the figures.
* `tables`: the tables that the terminal and the report show.
* `page`: the self-contained HTML report.
"""
