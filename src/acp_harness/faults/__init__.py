"""Drills on real clusters: node processes, broken on purpose under load, and judged from outside.

A drill is a *scenario* (`scenario`, a TOML file): a cluster, a workload, faults, and what has to hold. `drill` makes
the cluster, runs the workload through the public client, imposes each fault and watches whether it took effect, heals
everything, and then has the `checks` look at what clients were told, at every node's exported record and at every
statement that left a node.

* `fault` and the modules `*_faults`: one class for each kind of fault. `imposing`: each at its time.
* `cluster`, `nodes`, `proxy`, `namespaces`: the cluster and the ways to break it. `inside`, `lies`: the same from
  inside of a node.
* `workload`: load, and what clients were told. `outcome`, `page`: the verdict, and how approvers read it.

A run passes only if every fault took effect: otherwise it is NOT RUN. A production node knows nothing of all this.
"""
