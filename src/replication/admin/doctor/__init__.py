"""The checks of `acp doctor`, which turn the nodes' reports into findings with advice.

`replication.ui.doctor` collects the reports. Start reading at `checks`.
"""
