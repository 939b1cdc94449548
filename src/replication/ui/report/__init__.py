"""The report of `acp eval`, whose figures `replication.policy.evaluation` computes.

* `tables`: the tables that the terminal and the HTML report show.
* `page`: the self-contained HTML report.
"""
