"""The fault-injection harness of Agent Consensus, distributed separately as `agent-consensus-harness`.

* `faults` injects faults into clusters of real node processes under load. `scenarios` has the built-in scenarios.
* `simulation` runs whole clusters in one thread, with a virtual clock, network and disks derived from one seed.
* `fuzzing` feeds mutated input to every decoder of untrusted bytes.
* `bugs` removes one safety check at a time from a copy of the product, to show that the harness detects it.
* `demo` and `bench` run a prompt injection and a benchmark on a temporary cluster.
* `__main__`, `scenario_commands` and `simulation_commands` implement the `acp-harness` command.
"""
