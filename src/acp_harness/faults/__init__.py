"""Fault scenarios: inject faults into a cluster of real node processes under load, and check the results.

A scenario is a TOML file that describes a cluster, a workload, faults and expectations. The runner starts the cluster,
drives the workload through the public client, injects each fault, confirms that it took effect, and heals it. The
checks then examine the client history, each node's exported audit log and every statement that a node sent. A run in
which a fault had no observable effect is NOT RUN instead of PASSED. Production nodes contain none of this code.

* `scenario`, `settings`: the scenario file format and the fault schedule.
* `fault`, `process_faults`, `network_faults`, `storage_faults`, `node_faults`: one class for each fault kind.
* `runner`, `injector`, `workload`: the execution of a scenario.
* `cluster`, `nodes`, `proxy`, `namespaces`: the cluster under test, its processes and its network.
* `instrumented_node`, `control`, `hooks`, `byzantine`: fault injection inside a node process.
* `checks`, `outcome`, `report`: the checks, the result files and the HTML report.
"""
