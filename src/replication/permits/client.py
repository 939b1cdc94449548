"""Asking the monitors before a tool call, and taking the permit that comes with one.

    monitors = PermitClient.of("demo")
    permit = monitors.permit("agent-7", "transfer_funds", {"amount": 900})  # or PermitDeniedError, with the reasons
    transfer_funds(**permit.arguments)

`PermitClient` is for any thread and event loop. Behind it stands a `PermitEnforcer`, in this process or in the gateway service
of the host; only that needs gRPC and a certificate.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import sqlite3
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import closing, contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Self, TypedDict, Unpack

from msgspec import Raw, Struct, structs

from replication._util.addresses import split_address
from replication._util.codec import decode, digest_of
from replication.consensus.canonical import canonical_json
from replication.consensus.families import AGENT_FORM, is_agent
from replication.crypto.pki import identity_from_certificate
from replication.errors import CallerError, ReplicationError, StorageError
from replication.gate.gate import Gate
from replication.schema.epochs import Epoch
from replication.schema.permits import (
    Permit,
    PermitDeniedError,
    PermitPendingError,
    PermitRequest,
    read_request,
    refusal,
)
from replication.schema.voting_rules import LONGEST_LIFE_MS, LONGEST_PERMIT_MS
from replication.verify.errors import require
from replication.verify.permits import verify_permit

LOOK_SECONDS: Final = 1.0
"""Between two looks at a call that waits for approvers."""

MAX_REFERRED: Final = 1024
"""Waiting calls that an enforcer remembers. One that it has forgotten is judged again, and then finds its proposal."""


class ToolCall(Struct, frozen=True, forbid_unknown_fields=True):
    """What an enforcer is asked: the body of a request to the gateway service. `permit` is the text of one that came with
    the call; the other fields are those of `PermitClient.permit`.
    """

    tool: str
    arguments: dict[str, Any]
    context: dict[str, Any] = {}
    call_id: str = ""
    audience: str | None = None
    permit: str | None = None


class PermitOptions(TypedDict, total=False):
    """`context` is what the rules should know of the run. `call_id` names the call: with the same id, arguments and
    context it finds again what approvers were asked, also after a restart. `audience` is the name of the enforcer that will
    `take` the permit; without it, the permit is the caller's own and is taken at once.
    """

    context: dict[str, Any]
    call_id: str
    audience: str


class RedemptionStore:
    """Takes each permit once, and notes that in the SQLite file `path` first. Processes with one `name` must share that
    file. Raises StorageError.
    """

    def __init__(self, name: str, gate: Gate, path: Path) -> None:
        self._name = name
        self._gate = gate
        self._path = path
        with self._transaction() as file:
            file.execute("CREATE TABLE IF NOT EXISTS taken (call TEXT PRIMARY KEY, kept_ms INTEGER) WITHOUT ROWID")
            file.execute("CREATE INDEX IF NOT EXISTS ageing ON taken (kept_ms)")
            file.execute("CREATE TABLE IF NOT EXISTS made AS SELECT ? AS time_ms", (_now_ms(),))

    def take(self, permit: Permit, *, is_own: bool = False) -> None:
        """Check a permit and use it up; `is_own` if this enforcer has just asked for it. Blocks. Raises VerificationError,
        GateClosedError, StorageError.
        """
        request = permit.request
        voters = self._gate.voters()
        require(is_own or request.audience == self._name, f"the permit is not for {self._name} to take")
        given_ms, ends_ms = verify_permit(permit, self._gate.genesis, voters)
        require(given_ms <= _now_ms() + voters.rules.clock_bound_ms, "the permit is from the future: check the clocks")
        time.sleep(max(given_ms - _now_ms(), 0) / 1000)  # so that a file that is made after this is newer than it
        self._gate.require(request.agent)
        # What is used up is the call, not this proof of it: a voter could propose it, and so get a second one.
        # It is noted for longer than that proposal can stay open and its approval can hold, under any rules.
        call = request.call
        kept_ms = given_ms + 3 * LONGEST_LIFE_MS
        with self._transaction() as file:
            require(_now_ms() <= ends_ms, "the permit has expired")
            (made_ms,) = file.execute("SELECT time_ms FROM made").fetchone()
            require(given_ms > made_ms, f"the permit is older than {self._path.name}, so it may have been taken")
            is_new = file.execute("INSERT OR IGNORE INTO taken VALUES (?, ?)", (call, kept_ms)).rowcount
            require(is_new, "the permit was taken before")
            file.execute("DELETE FROM taken WHERE kept_ms < ?", (_now_ms(),))

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        try:
            with closing(sqlite3.connect(self._path)) as file, file:
                file.execute("PRAGMA synchronous = EXTRA")
                file.execute("BEGIN IMMEDIATE")
                yield file
        except sqlite3.Error as error:
            raise StorageError(f"{self._path} cannot be written: {error}. Check the directory and the disk.") from error


class PermitEnforcer:
    """Asks the voters and takes permits, on one event loop, with the enforcer's certificate in `directory`. It knows the
    voters from `gate`. Raises OperatorError, StorageError.
    """

    def __init__(self, directory: str | Path, gate: Gate) -> None:
        from replication.client import open_directory  # only here is gRPC needed
        from replication.permits.transport import PermitTransport

        handle = open_directory(directory, "enforcer")
        handle.check()
        self._name = identity_from_certificate(handle.certificate).name
        self._gate = gate
        self._client = PermitTransport(handle, gate.genesis)
        self._audience = RedemptionStore(self._name, gate, Path(directory) / "taken.db")
        self._referred: dict[str, Permit] = {}

    async def close(self) -> None:
        """End the connections."""
        await self._client.close()

    async def admit(self, agent: str, call: ToolCall) -> Permit:
        """The permit for a call. Raises PermitDeniedError for all else, PermitPendingError while approvers are asked."""
        try:
            self._gate.require(agent)
            return await (self._ask(self._request(agent, call)) if call.permit is None else self._take(agent, call))
        except PermitDeniedError:
            raise
        except (ReplicationError, ValueError) as error:
            raise refusal(agent, call.tool, error) from error

    def _request(self, agent: str, call: ToolCall) -> PermitRequest:
        arguments = Raw(canonical_json(call.arguments))
        context = Raw(canonical_json(call.context))
        call_id = digest_of(call.call_id)[:32] if call.call_id else secrets.token_hex(16)
        request = PermitRequest(
            self._gate.genesis.cluster,
            self._name,
            agent,
            call.tool,
            arguments,
            context,
            call_id,
            _now_ms(),
            call.audience,
        )
        read_request(request.line)  # a malformed one would end the streams, with the calls of other agents
        return request

    async def _ask(self, request: PermitRequest) -> Permit:
        voters = self._gate.voters()
        if self._referred and (call := request.call) in self._referred:
            if (approved := await self._refer(call, self._referred.pop(call), voters)) is not None:
                return approved
            request = structs.replace(request, requested_ms=_now_ms())
        life_ms = voters.rules.permit_life_ms
        count = await self._client.ask(request, voters, life_ms / 1500)  # a third of its life is left to use it
        permit = count.permit()
        if count.outcome == "review":
            if (approved := await self._refer(request.call, permit, voters)) is None:
                raise PermitPendingError(f"the call of {request.tool} waits for approvers: soon", "")
            return approved
        require(
            _now_ms() <= request.requested_ms + life_ms, "the permit has expired"
        )  # this process may have stood still
        self._gate.require(request.agent)
        return permit

    async def _refer(self, call: str, permit: Permit, voters: Epoch) -> Permit | None:
        try:
            approved = await self._client.refer(permit, voters)
        except PermitPendingError:
            self._referred[call] = permit
            if len(self._referred) > MAX_REFERRED:
                del self._referred[next(iter(self._referred))]
            raise
        if approved is not None and approved.request.audience is None:
            await asyncio.to_thread(self._audience.take, approved, is_own=True)
        return approved

    async def _take(self, agent: str, call: ToolCall) -> Permit:
        permit = decode((call.permit or "").encode(), Permit)
        judged = permit.request.agent, permit.request.tool, bytes(permit.request.arguments)
        require(judged == (agent, call.tool, canonical_json(call.arguments)), "the permit is for another call")
        await asyncio.to_thread(self._audience.take, permit)
        return permit


class _RemoteEnforcer:
    """The `PermitEnforcer` in the gateway service of this host, whose word is taken."""

    def __init__(self, address: str) -> None:
        self._address = address

    async def close(self) -> None:
        """There is a connection for each call."""

    async def admit(self, agent: str, call: ToolCall) -> Permit:
        if not is_agent(agent):  # it becomes a header
            raise refusal(agent, call.tool, f"the agent must be {AGENT_FORM}")
        try:
            async with asyncio.timeout(LONGEST_PERMIT_MS / 1000):
                head, _, body = (await self._post(agent, canonical_json(structs.asdict(call)))).partition(b"\r\n\r\n")
            if head.startswith(b"HTTP/1.1 200 "):
                return decode(body, Permit)
            said = json.loads(body)
            reason = said["reason"]
            message = said["message"]
        except (OSError, ValueError, LookupError, ReplicationError) as error:
            why = f"{self._address} cannot be asked, where acp gate --permits has to run: {error}"
            raise refusal(agent, call.tool, why) from error
        is_pending = reason == PermitPendingError.reason
        raise PermitPendingError(message, said["proposal_id"]) if is_pending else PermitDeniedError(message)

    async def _post(self, agent: str, body: bytes) -> bytes:
        if self._address.startswith("unix:"):
            reader, writer = await asyncio.open_unix_connection(self._address.removeprefix("unix:"))
        else:
            reader, writer = await asyncio.open_connection(*split_address(self._address))
        with closing(writer):
            head = f"POST /permit HTTP/1.0\r\nX-Agent-Id: {agent}\r\nContent-Length: {len(body)}\r\n\r\n"
            writer.write(head.encode() + body)
            return await reader.read()


class PermitClient:
    """The voters of a cluster as those who permit tool calls. Make one for a process, by `of` or `at`, after any fork:
    calls of all its threads and tasks then travel together. End it with `close`, or use it as a context manager.
    """

    def __init__(self, enforcer: PermitEnforcer | _RemoteEnforcer) -> None:
        self._enforcer = enforcer
        self._process_id = os.getpid()
        self._loop = asyncio.new_event_loop()
        self._closing = asyncio.Event()
        self._thread = threading.Thread(target=self._work, name="monitors", daemon=True)
        self._thread.start()

    @classmethod
    def of(cls, directory: str | Path, gate: Gate | None = None) -> Self:
        """With the enforcer's certificate in a directory, and `gate`, or else the gate in that directory. Where gRPC or protobuf
        is missing or of another version: through the gateway service at `permits.sock` in that directory.
        """
        try:
            import_module("replication.permits.transport")
        except Exception:  # protobuf has errors of its own for a version that does not fit
            return cls.at(f"unix:{Path(directory) / 'permits.sock'}")
        return cls(PermitEnforcer(directory, gate or Gate.of(directory)))

    @classmethod
    def at(cls, address: str) -> Self:
        """Through the gateway service of this host (`acp gate --permits`), at unix:PATH or HOST:PORT."""
        return cls(_RemoteEnforcer(address))

    def permit(
        self, agent: str, tool: str, arguments: Mapping[str, Any], *, wait: bool = True, **how: Unpack[PermitOptions]
    ) -> Permit:
        """Ask whether `agent` may call `tool` with these arguments, which are JSON values. Where approvers are wanted it
        waits for them, or raises PermitPendingError if it is not to `wait`. Raises PermitDeniedError.
        """
        return _result(self._submit(agent, ToolCall(tool, dict(arguments), **how), wait))

    async def apermit(
        self, agent: str, tool: str, arguments: Mapping[str, Any], *, wait: bool = True, **how: Unpack[PermitOptions]
    ) -> Permit:
        """`permit` for asyncio."""
        return await asyncio.wrap_future(self._submit(agent, ToolCall(tool, dict(arguments), **how), wait))

    def take(self, permit: str, agent: str, tool: str, arguments: Mapping[str, Any]) -> Permit:
        """Use up the permit (its `text`) that came with a call. Raises PermitDeniedError unless it is for this very
        call and this enforcer, holds now, and was not taken before.
        """
        return _result(self._submit(agent, ToolCall(tool, dict(arguments), permit=permit or ""), False))

    def close(self) -> None:
        """End the connections and the thread. Calls under way are cancelled."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._closing.set)
            self._thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _work(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._closing.wait())
            runner.run(self._enforcer.close())
            runner.run(asyncio.sleep(0.05))  # gRPC reports the end of its streams, and needs the loop for it

    def _submit(self, agent: str, call: ToolCall, wait: bool) -> Future[Permit]:
        if self._process_id != os.getpid() or self._closing.is_set():
            raise CallerError("These Monitors are closed, or were made before a fork. Make new ones.")
        return asyncio.run_coroutine_threadsafe(self._admit(agent, call, wait), self._loop)

    async def _admit(self, agent: str, call: ToolCall, wait: bool) -> Permit:
        call = structs.replace(call, call_id=call.call_id or secrets.token_hex(16))
        while True:
            try:
                return await self._enforcer.admit(agent, call)
            except PermitPendingError:
                if not wait:
                    raise
            await asyncio.sleep(LOOK_SECONDS)


def _result(future: Future[Permit]) -> Permit:
    try:
        return future.result()
    finally:
        future.cancel()  # Ctrl-C must not leave a call that takes an approval later


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
