"""The health of a cluster, which `acp doctor`, `acp status`, the console and the notifier all report.

* `examination`: collects the nodes' reports. Start reading here.
* `health`: the condition of each voter, and how many more faults the cluster tolerates.
* `checks`: turns the reports into findings with advice.
* `archives`, `groups`, `outcomes`, `permits`, `policies`: further checks, by subject.
* `policy_status`: the problems that a node reports about its own policy.
"""
