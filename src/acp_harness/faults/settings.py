"""The value types of a scenario file, and its `[cluster]`, `[workload]` and `[expect]` tables.

`scenario` combines these tables with the faults. The docstrings of the tables and their fields become the reference of
the file format, so they address the author of a scenario.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace

DAY: Final = 86_400.0
"""The length of a day in seconds, which is the upper limit of every time in a scenario."""

MAX_NODES: Final = 31
"""The largest cluster size. All nodes of a scenario run on one machine."""

Seconds = Annotated[float, Meta(ge=0, le=DAY)]
Duration = Annotated[float, Meta(ge=0.01, le=DAY)]
Milliseconds = Annotated[float, Meta(ge=0, le=60_000)]
UnitFraction = Annotated[float, Meta(ge=0, le=1)]
Count = Annotated[int, Meta(ge=0, le=1_000_000)]


class Group(StrEnum):
    """The category under which a scenario is listed, named after the component that fails."""

    VOTER = "voter"
    COORDINATOR = "coordinator"
    CATCH_UP = "catch-up"
    NETWORK = "network"
    PROCESS = "process"
    STORAGE = "storage"
    CLUSTER = "cluster"


class ScenarioTable(Struct, kw_only=True, frozen=True, forbid_unknown_fields=True):
    """The base class of the tables in a scenario file. Unknown keys are errors."""


class ClusterSettings(ScenarioTable, frozen=True):
    """The temporary local cluster that the harness starts for a scenario."""

    nodes: Annotated[int, Meta(ge=1, le=MAX_NODES)] = 4
    """The number of nodes. The nodes are named `node-1`, `node-2` and so on."""
    policy: Literal["approve", "manual"] = "approve"
    """How voters vote: `approve` approves every proposal, and `manual` has a client cast each node's votes.

    Unless `--policy` supplies a policy, `approve` judges a tool call by its tool, and `manual` sends it to review.
    A supplied policy votes only on the proposals that are made for it. The plans and checks for limits and
    grants run only with `approve` and without `--policy`.
    """
    timing: dict[str, int] = {}
    """Overrides for the `[timing]` table of every node's configuration, such as `{ idle_timeout_ms = 400 }`."""
    rules: dict[str, int] = {}
    """Overrides for the voting rules that are whole numbers, such as `{ max_status_list_age_ms = 30000 }`.

    They also override the same keys of `--rules`, and the run says so.
    """
    namespaces: bool = False
    """Whether each node runs in its own Linux network namespace, with real interfaces instead of TCP proxies."""
    record_signatures: bool = True
    """Whether to log the statements that each node signs and sends, for the `no-equivocation` check.

    If this is false, and neither a fault nor `--policy` requires instrumentation, the nodes run the unmodified
    `acp node run`.
    """
    executors: Annotated[int, Meta(ge=0, le=8)] = 0
    """The number of executors, which are named `executor-1`, `executor-2` and so on.

    With executors, operators also keep deciding `isolate`, `reconnect`, `terminate` and `release` on four agents, and
    the run gets the checks whose names start with `action-`.
    """

    @property
    def executor_ids(self) -> list[str]:
        """The IDs of the cluster's executors."""
        return [f"executor-{number}" for number in range(1, self.executors + 1)]

    @property
    def voters(self) -> list[str]:
        """The IDs of the cluster's first voters."""
        return [f"node-{number}" for number in range(1, self.nodes + 1)]


class WorkloadSettings(ScenarioTable, frozen=True):
    """The client load that runs while faults are injected."""

    duration_seconds: Duration = 8.0
    """The length of the fault phase, in seconds. The phase is extended until every fault has run for its duration."""
    proposers: Annotated[int, Meta(ge=1, le=64)] = 2
    """The number of clients that submit proposals and wait for each decision."""
    readers: Annotated[int, Meta(ge=0, le=64)] = 2
    """The number of clients that read proposals, decision certificates and audit log heads from random nodes."""
    agents: Annotated[int, Meta(ge=1, le=64)] = 2
    """The number of agents that follow the plans for [tool calls](#tool-calls). One more makes only allowed calls."""
    timeout_seconds: Duration = 6.0
    """The timeout of a client's write request, in seconds."""


class Expectations(ScenarioTable, frozen=True):
    """The limits that a scenario must meet in addition to the safety checks.

    Time limits assume an idle machine. The harness scales them by the slowdown that it measures at startup.
    """

    recovery_seconds: Duration = 20.0
    """The time limit for recovery after all faults are healed, in seconds.

    The cluster must make `decisions_after_healing` decisions within this time.

    The audit logs of all nodes must converge within twice this time. The final tests of permits, reviews and holds
    get this time again, and so do the test of governance and the executors' last actions.
    """
    require_service: bool = False
    """Whether permits, reviews, holds and governance must all work after the faults.

    If this is false, the `service` check also accepts a failure for which `acp doctor` reports a critical problem.
    """
    decisions_after_healing: Count = 10
    """The number of proposals that must be both submitted and decided after all faults are healed."""
    min_decisions: Count = 1
    """The minimum number of decisions in the whole run."""
    max_stall_seconds: Duration | None = None
    """The longest permitted time without a decision during the fault phase, in seconds. Unlimited if omitted."""
    view_changes: Annotated[tuple[Count, ...], Meta(min_length=1, max_length=2)] = (0,)
    """The required number of coordinator changes, as `[minimum]` or `[minimum, maximum]`."""
    forbid_equivocation_proofs: bool = False
    """Whether any equivocation proof fails the run, even a proof against a voter that a fault made Byzantine."""
    min_equivocation_proofs: Count = 0
    """The minimum number of equivocation proofs in the audit log."""

    def scaled(self, slowdown: float) -> Expectations:
        """Return these expectations with the time limits multiplied by `slowdown`."""
        stall = None if self.max_stall_seconds is None else self.max_stall_seconds * slowdown
        return replace(self, recovery_seconds=self.recovery_seconds * slowdown, max_stall_seconds=stall)
