"""A deterministic simulator that runs real nodes with a clock, network and disks controlled by one seed.

A run has two phases, as in the simulators of FoundationDB and TigerBeetle. The first phase injects faults while the
safety invariants are checked. The second phase heals a quorum of correct voters, which must then make progress.

* `engine`, `host`, `network`, `signatures`: virtual time, simulated nodes, links and fast signatures.
* `scenario`, `families`: the parameters of a run, generated from a seed.
* `world`, `runner`: running one scenario, and running many in parallel.
* `approvers`, `permits`: simulated approvers and requests for verdicts.
* `offenders`: agents whose denied calls lead to a quarantine, and attacks on that quarantine.
* `checkers`, `late_votes`, `liveness`: the safety and liveness invariants.
* `attacks`, `coalition`: randomized Byzantine behavior, and the knowledge that Byzantine voters share.
* `strategies`: Byzantine voters that follow one strategy for a whole run.
* `twins`: an exhaustive search of small scenarios with a duplicated voter.
* `enumeration`, `message_generator`, `timed_cluster`: every variation of every message type, sent to a cluster in which
  processing takes time.
* `deployment`: whole nodes, enforcers and commands, with finite disks, clock steps and an attacker for each role.
"""
