"""What operators and approvers see of a cluster.

Code belongs here if it presents information to users. No voter and no enforcement point depends on it.

May import: `admin`, `node`, `enforcer`, `policy`, `api`, `protocol`, `consensus`.

Each row imports only from the rows below it:

* `console`, `notify`, `report`: the web console, notifications, and the report of `acp eval`.
* `html`, `ocsf`: HTML components, and the format of the decision log.
* `text`: the descriptions of calls, proposals and audit entries, which all interfaces share.
* `activity`: the lists of agents and calls, merged from the reports of all voters.
"""
