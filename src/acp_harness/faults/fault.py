"""What all faults have in common: their settings, a beginning, an end, and the proof that something happened.

A fault is a typed record, so scenario files, plans and reports are read and written by its fields. When its time has
come, `on` makes the copy that does the work, with the nodes that are hit; most say only what they do to one node. *To
add a kind, write a class in one of the modules of `scenario.FAULTS`.*

A fault that has left no `Effect` when it is over was not there: the run then counts as NOT RUN, however green its
checks are. What it expects of the nodes it hits (that one refuses to start on a damaged file, say) and does not find is
a violation, like those of checks.
"""

from __future__ import annotations

import asyncio
import random
from copy import copy
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final, Self

from msgspec import Meta, Struct, structs

from acp_harness.simulation.attacks import kebab
from replication.errors import OperatorError

if TYPE_CHECKING:
    from acp_harness.faults.cluster import ClusterUnderTest
    from acp_harness.faults.nodes import NodeUnderTest
    from acp_harness.faults.scenario import FaultLog

DAY: Final = 86_400.0
MAX_EFFECTS: Final = 200
"""A fault that flaps for minutes must not fill the report."""

Seconds = Annotated[float, Meta(ge=0, le=DAY)]
Lasting = Annotated[float, Meta(ge=0.01, le=DAY)]
Milliseconds = Annotated[float, Meta(ge=0, le=60_000)]
Share = Annotated[float, Meta(ge=0, le=1)]


class NotPossibleError(OperatorError, reason="FAULT_NOT_POSSIBLE"):
    """A fault cannot be imposed on this machine, or on this cluster; the message says why."""


class Group(StrEnum):
    """What is at fault: the groups of the catalogue of faults."""

    VOTER = "voter"
    COORDINATOR = "coordinator"
    CATCH_UP = "catch-up"
    NETWORK = "network"
    PROCESS = "process"
    STORAGE = "storage"


class Effect(Struct, frozen=True):
    """Something that was seen to happen because of a fault, `at_ms` after the start of the load."""

    at_ms: float
    text: str


class Fault(Struct, kw_only=True, forbid_unknown_fields=True, dict=True, tag_field="kind", tag=kebab):
    """One fault. `target` are voter ids or selectors such as "coordinator".

    It comes `at_seconds` after the start of the load at the earliest: it waits until those that were to end before are
    over, nodes that have to start again included. It lasts `for_seconds`, and on until it has taken effect; without,
    until everything is healed; if it is `permanent`, it is never healed. `until_replaced` makes it last on until
    another voter coordinates, for `for_seconds` stretched like the bounds at most.
    """

    target: str | tuple[str, ...] = "random"
    at_seconds: Seconds = 0.0
    for_seconds: Lasting | None = None
    permanent: bool = False
    until_replaced: bool = False

    needs: ClassVar[str] = ""
    """What has to be prepared: "links" (proxies between the nodes), "namespaces" (a network for each), or "inside"."""
    blames: ClassVar[bool] = False
    """Whether nodes hit by it may be accused in the record, since they really contradict themselves."""
    robs: ClassVar[bool] = False
    """Whether it takes records away or back."""
    instant: ClassVar[bool] = False
    """Whether it is over as soon as it is done, and takes no duration."""

    @property
    def kind(self) -> str:
        return str(self.__struct_config__.tag)

    @property
    def targets(self) -> tuple[str, ...]:
        return (self.target,) if isinstance(self.target, str) else self.target

    @classmethod
    def settings(cls) -> dict[str, Any]:
        """What it has beside the settings of all, with their defaults; None for one that must be given."""
        own = (field for field in structs.fields(cls) if field.name not in Fault.__struct_fields__)
        return {field.name: None if field.required else field.default for field in own}

    def on(self, log: FaultLog, site: ClusterUnderTest, draw: random.Random) -> Self:
        """The fault at work on the voters that `log` names, where it says what is seen."""
        live = copy(self)
        live._take_up(log, site, draw)
        return live

    def _take_up(self, log: FaultLog, site: ClusterUnderTest, draw: random.Random) -> None:
        self.log = log
        self.site = site
        self.draw = draw
        self.nodes = [site.nodes[voter] for voter in log.voters]
        self.exits = {node.voter: len(node.exits) for node in self.nodes}
        self.who = f"{self.kind} {log.number}"
        """The name in which it keeps nodes down, impairs links, and arms nodes."""

    @property
    def is_complete(self) -> bool:
        """Whether all that was to come of it was seen, so that it need not last on for that."""
        return bool(self.log.effects)

    def effect(self, text: str) -> None:
        """Note what was seen; the same words count once."""
        effects = self.log.effects
        if len(effects) < MAX_EFFECTS and all(effect.text != text for effect in effects):
            effects.append(Effect(self.site.now_ms(), text))
            self.site.say(f"{self.kind} effect: {text}")

    def violation(self, text: str) -> None:
        """Note that a node did not do what it has to do about this fault."""
        if text not in self.log.unmet:
            self.log.unmet.append(text)

    async def begin(self) -> None:
        """Impose it. Raises NotPossibleError."""
        await asyncio.gather(*map(self.strike, self.nodes))

    async def go_on(self) -> None:
        """What it does again and again while it lasts, until it is cancelled."""

    async def observe(self) -> None:
        """Look whether it shows. Called every now and then while it lasts."""
        await asyncio.gather(*map(self.look, self.nodes))

    async def end(self) -> None:
        """Heal it, and wait until that is done. Raises NotPossibleError."""
        await asyncio.gather(*map(self.heal, self.nodes))

    async def strike(self, node: NodeUnderTest) -> None:
        """Begin at one node."""

    async def look(self, node: NodeUnderTest) -> None:
        """Look at one node whether it shows."""

    async def heal(self, node: NodeUnderTest) -> None:
        """End at one node."""
