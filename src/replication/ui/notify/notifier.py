"""Polls a node and sends the notices that are due, through apprise.

    async with AsyncClient(handle) as client:
        await Notifier(client, NotificationBuilder(settings, "node-2"), services(settings), Path("notify.state")).run()

Services are independent: one that is down delays no other, and gets what is still relevant when it is back. A state
file prevents repeats after a restart; only a crash between sending and saving causes a duplicate.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import msgspec

from replication._util.files import write_private
from replication.api.messages import Membership, ProposalInfo
from replication.client.async_client import AsyncClient
from replication.client.errors import UsageError
from replication.errors import OperatorError, ReplicationError
from replication.ui.notify.messages import MAX_SHOWN, EventType, Notification, NotificationBuilder, Settings

LOOK_SECONDS: Final = 1.0
"""Polling interval. A poll costs O(open proposals), whatever the history."""

PAUSE_SECONDS: Final = 5.0
"""Minimum interval between messages to one service, which merges bursts; doubled after each failure."""

MAX_PAUSE_SECONDS: Final = 300.0

SEND_SECONDS: Final = 30.0

TROUBLE_SECONDS: Final = 60.0
"""How long an outage must last to be notified; restarts and view changes are shorter."""

CLUSTER: Final = "cluster"
"""Key in `NotificationService.told` for events that concern no proposal."""

INCIDENT: Final = "{incident}"
"""In a URL, stands for the key by which a pager ties the messages about one proposal into one incident."""


logger = logging.getLogger(__name__)


@dataclass(slots=True)
class NotificationService:
    """One destination. Its URL is a secret, so logs use `name` and the state file uses the digest `key`."""

    name: str
    key: str
    send: Callable[..., Awaitable[object]]
    """Takes `title`, `body`, `notify_type` and the key of the `incident`; returns true if the message was delivered."""
    is_pager: bool = False
    told: dict[str, list[str]] = field(default_factory=dict)
    """The events already sent, by proposal id."""

    def close(self, about: str, proposal: ProposalInfo | None = None) -> list[Notification]:
        """Forget a subject that can cause no more notices, unless its incident has to be resolved first."""
        if self.is_pager and about in self.told and EventType(self.told[about][-1]).severity != "success":
            return [Notification(EventType.OVER, proposal)]
        self.told.pop(about, None)
        return []


@dataclass(frozen=True, slots=True)
class _Situation:
    """The result of one poll. `undone` holds the ids of approved proposals still to be carried out."""

    proposals: Mapping[str, ProposalInfo]
    undone: frozenset[str]
    membership: Membership


def services(settings: Settings) -> list[NotificationService]:
    """The services behind the addresses of the settings. Raises UsageError, without the address."""
    import apprise

    for name in ("apprise", "urllib3"):  # they log addresses with their secrets
        logging.getLogger(name).setLevel(logging.CRITICAL + 1)
    node_dir = next(iter(settings.consoles), "")
    asset = apprise.AppriseAsset(app_id="Agent Consensus", app_desc="Agent Consensus", app_url=node_dir)

    async def send(url: str, incident: str = "acp-test", **message: Any) -> object:
        service = apprise.Apprise(url.replace(INCIDENT, incident), asset=asset)
        # As plain text, where the service has that; else apprise escapes what would be mark-up.
        return await service.async_notify(body_format="text", timeout=SEND_SECONDS, **message)

    found = []
    for number, url in enumerate(settings.urls, start=1):
        if url.startswith("pagerduty://") and "dedup=" not in url:
            url += f"{'&' if '?' in url else '?'}action=map&dedup={INCIDENT}"
        service = apprise.Apprise(asset=asset)
        if not service.add(url.replace(INCIDENT, "acp-test")):
            raise UsageError(f"Address {number} of urls is none that apprise knows. Its documentation lists them.")
        name = f"{service[0].service_name} (address {number})"
        found.append(
            NotificationService(name, sha256(url.encode()).hexdigest()[:16], partial(send, url), INCIDENT in url)
        )
    return found


class Notifier:
    """Sends the notices that `speaker` finds due to `services`. The file `state` records what was sent. Raises
    OperatorError if it is damaged.
    """

    def __init__(
        self, client: AsyncClient, speaker: NotificationBuilder, services: Sequence[NotificationService], state: Path
    ) -> None:
        self._client = client
        self._speaker = speaker
        self._services = services
        self._state = state
        self._view: _Situation | None = None
        """None while no node answers."""
        self._trouble = ""
        # Not from a node's answer: an incident's key has to be the same while none answers.
        genesis = client.handle.genesis
        self._cluster = (genesis.cluster if genesis else sha256(client.handle.authority).hexdigest())[:12]
        self._well_at = time.monotonic()
        """When the cluster was last seen able to decide, in monotonic seconds."""
        if state.exists():
            try:
                told = msgspec.json.decode(state.read_bytes(), type=dict[str, dict[str, list[str]]])
            except msgspec.DecodeError as error:
                raise OperatorError(f"{state} is damaged. Without it, approvers are told again: delete it.") from error
            for service in services:
                service.told = told.get(service.key, {})

    async def run(self) -> None:
        """Run until cancelled. Raises CertificateError when the certificate expires, so that a restart loads a new
        one.
        """
        await asyncio.gather(self._look(), *map(self._serve, self._services))

    # ---------------------------------------------------------------------------------------------------------- polling

    async def _look(self) -> None:
        while True:
            self._client.handle.check()
            try:
                status = await self._client.status()
                problem = "" if status.can_progress else f"{status.node_id} hears no quorum of the voters"
                self._view = await self._fetch_situation()
            except ReplicationError as error:
                self._view, problem = None, str(error)
            if problem and not self._trouble:
                logger.warning("no decision is possible: %s", problem)
            if not problem:
                self._well_at = time.monotonic()
            self._trouble = problem
            await asyncio.sleep(LOOK_SECONDS)

    async def _fetch_situation(self) -> _Situation:
        membership = await self._client.voters()
        found = {item.id: item async for item in self._client.list_proposals("open")}
        undone = frozenset[str]()
        if membership.executors:  # else an approver does it, and nobody can say by when
            late = {item.id: item async for item in self._client.list_proposals(unconfirmed=True)}
            undone = frozenset(late)
            found = found | late
        for about in {about for service in self._services for about in service.told} - {CLUSTER, *found}:
            found[about] = await self._client.get_proposal(about)
        return _Situation(found, undone, membership)

    # ---------------------------------------------------------------------------------------------------------- sending

    async def _serve(self, service: NotificationService) -> None:
        """Deliver notices to one service until cancelled, with exponential backoff."""
        pause = PAUSE_SECONDS
        while True:
            notices = self._collect_due(service)
            # A pager gets a message for each incident, and no more in one turn than others get in one message.
            messages = [[notice] for notice in notices[:MAX_SHOWN]] if service.is_pager else [notices]
            if not notices:
                await asyncio.sleep(LOOK_SECONDS)
            elif any([await self._tell(service, message) for message in messages]):
                pause = PAUSE_SECONDS
                await asyncio.sleep(pause)
            else:
                logger.warning("%s did not take a message; again in %g s", service.name, pause)
                await asyncio.sleep(pause)
                pause = min(2 * pause, MAX_PAUSE_SECONDS)

    def _collect_due(self, service: NotificationService) -> list[Notification]:
        """The notices due for a service. Also prunes `told` of subjects that can cause no more."""
        notices = []
        if not self._trouble:
            notices += [] if self._view is None else service.close(CLUSTER)  # None: no node was asked yet
        elif (
            time.monotonic() >= self._well_at + TROUBLE_SECONDS
            and service.told.get(CLUSTER, [""])[-1] != EventType.CANNOT_DECIDE
        ):
            wanted = EventType.CANNOT_DECIDE in self._speaker.settings.events
            notices += [Notification(EventType.CANNOT_DECIDE, problem=self._trouble)] * wanted
        if (view := self._view) is None:
            return notices
        now_ms = time.time_ns() // 1_000_000
        for about, proposal in view.proposals.items():
            event = self._speaker.due(proposal, about in view.undone, service.told.get(about, ()), now_ms)
            if event is not None:
                notices.append(Notification(event, proposal))
            elif proposal.decided and about not in view.undone:
                notices += service.close(about, proposal)
        return notices

    async def _tell(self, service: NotificationService, notices: list[Notification]) -> bool:
        """Send `notices` as one message and record that; return whether it was delivered."""
        severity = max((notice.event for notice in notices), key=list(EventType).index).severity
        shown = [await self._detailed(notice) for notice in notices[:MAX_SHOWN]] + notices[MAX_SHOWN:]
        membership = None if self._view is None else self._view.membership
        title, text = self._speaker.message(shown, membership, time.time_ns() // 1_000_000)
        subjects = [CLUSTER if notice.proposal is None else notice.proposal.id for notice in notices]
        if severity == "success" and not service.is_pager:
            severity = "info"  # chats would show a rejection with a green tick
        try:
            incident = f"acp-{self._cluster}-{subjects[0]}"
            if not await service.send(title=title, body=text, notify_type=severity, incident=incident):
                return False
        except Exception as error:  # whatever a service does must not stop the others
            logger.warning("%s raised %s", service.name, type(error).__name__)  # its text may name the address
            return False
        for about, notice in zip(subjects, notices, strict=True):
            service.told.setdefault(about, []).append(notice.event)
        write_private(self._state, msgspec.json.encode({each.key: each.told for each in self._services}))
        logger.info("%s was told: %s", service.name, title)
        return True

    async def _detailed(self, notice: Notification) -> Notification:
        """The notice with its proposal's evidence and receipts, which lists omit."""
        if notice.proposal is not None:
            with suppress(ReplicationError):
                found = await self._client.get_proposal(notice.proposal.id)
                if found.decided == notice.proposal.decided:  # otherwise the next poll reports the decision
                    known = await self._client.epochs_for(found)
                    behind = await self._client.followers(found)
                    return Notification(notice.event, found, known=known, followers=behind)
        return notice
