"""Faults on purpose: simulated clusters, drills on real ones, fuzzing, and the seeded bugs that show that they can
fail.

* `simulation` drives whole nodes in one thread, under a clock, a network and disks of its own; one seed draws
  everything.
* `harness` starts real nodes, breaks them under load, and judges what is left.
* `fuzzing` feeds everything that reads bytes from outside.
* `bugs` removes one guard at a time in a copy of the package: each has to be noticed.
"""
