"""Fault scenarios: inject faults into a cluster of real processes under load, and check the results.

A scenario is a TOML file that describes a cluster, a workload, faults and expectations. The runner starts the cluster,
drives the workload through the public clients, injects each fault, confirms that it took effect, and heals it. The
checks then examine the client history, each node's exported audit log and every statement that a node sent. A run in
which a fault had no observable effect is NOT RUN instead of PASSED. Production nodes contain none of this code.

* `scenario`, `settings`: the scenario file format and the fault schedule.
* `kinds`: the kinds of faults.
* `runner`, `cluster_run`, `injector`, `workload`, `recovery`: the execution of a scenario.
* `call_inputs`, `agents`, `operators`, `calls`: the tool calls, who makes and decides them, and their history.
* `testbed`: the cluster under test, its processes, network and disks.
* `instrumented_node`, `hooks`: fault injection inside a node process.
* `checks`, `outcome`, `report`: the checks, the result files and the HTML report.
"""
