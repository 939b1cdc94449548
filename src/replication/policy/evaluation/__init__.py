"""The offline evaluation of policies, which `acp eval` and `acp policy test` perform. No node imports this package.

* `traces`: reads trace files, and selects the calls that decide each run's score.
* `voters`: a voter whose policy is evaluated.
* `replay`: gets every voter's verdict on every call, as a node does.
* `scores`, `intervals`: apply the quorum rule, and compute the figures and their confidence intervals.
* `cases`: converts `[[test]]` tables to the inputs of a policy.
* `unmatched`: finds the labels of a policy file that match nothing in the recorded calls.

`replication.ui.report` presents the results.
"""
