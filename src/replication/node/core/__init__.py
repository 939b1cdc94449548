"""The deterministic part of a node, which both the real node and the simulator drive.

These modules read no clock, draw no random numbers and open no files or sockets. The linter enforces this.

* `state_machine`: `Core`, which combines the replica, the ledger, the local voter and block synchronization.
* `local_voter`: the votes of this node, cast by its policy or manually.
* `verdict_memory`: this voter's recent verdicts, which become its votes on pending calls.
* `grants`: the values of the grants in force.
* `call_counts`, `quarantine`: the count of attacks, and the quarantines that it supports.
* `dry_run`: the test proposals with which `acp doctor` finds out what the ledger would refuse.
* `inbox`: the fair queue of incoming peer messages.
"""

from replication.node.core.state_machine import Core, Fetch, Ready
from replication.node.errors import NotSigningError, UnhandledMessageError

__all__ = ["Core", "Fetch", "NotSigningError", "Ready", "UnhandledMessageError"]
