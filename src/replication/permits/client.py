"""Requests permits for tool calls from the voters, and redeems permits that accompany tool calls.

`PermitClient` can be used from any thread or event loop. It delegates to a `PermitEnforcer`, which runs in this process
or in the host's sidecar. Only the enforcer needs gRPC and a TLS certificate.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import sqlite3
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final, Self, TypedDict, Unpack

import msgspec
from msgspec import Raw, Struct, structs

from replication._util.codec import decode, digest_of
from replication._util.http_client import REQUEST_HEADERS, fetch, tls_context
from replication._util.limits import MAX_RESPONSE_BYTES
from replication.consensus.canonical import canonical_json
from replication.consensus.families import AGENT_FORM, is_agent
from replication.crypto.pki import identity_from_certificate
from replication.errors import CallerError, PermitDeniedError, PermitPendingError, ReplicationError, StorageError
from replication.gate.gate import Gate
from replication.schema.epochs import Epoch
from replication.schema.permits import Permit, PermitRequest, VerdictValue, permit_denied, read_request
from replication.schema.voting_rules import MAX_LIFETIME_MS, MAX_PERMIT_TTL_MS
from replication.verify.errors import require
from replication.verify.permits import verify_permit

POLL_SECONDS: Final = 1.0
"""The polling interval for a tool call that is waiting for human approval."""

MAX_AWAITING_APPROVAL: Final = 1024
"""The maximum number of tool calls awaiting approval that an enforcer remembers.

A call that was evicted is evaluated again, and then finds its existing proposal.
"""


class ToolCall(Struct, frozen=True, forbid_unknown_fields=True):
    """A tool call for which a permit is requested or redeemed.

    This is the input of an enforcer, and also the body of a permit request to the sidecar.

    `permit` is the text of a permit to redeem. The other fields are the arguments of `PermitClient.permit`.
    """

    tool: str
    arguments: dict[str, Any]
    context: dict[str, Any] = {}
    call_id: str = ""
    audience: str | None = None
    permit: str | None = None


class PermitOptions(TypedDict, total=False):
    """The optional keyword arguments of `PermitClient.permit` and `PermitClient.apermit`."""

    context: dict[str, Any]
    """A JSON object with information about the agent's run, for the voters' policies."""
    call_id: str
    """An ID for the tool call.

    A request with the same ID, arguments and context resumes a pending human approval, even after a restart.
    """
    audience: str
    """The name of the enforcement point that will redeem the permit. By default, the permit is for immediate use."""


class RedemptionStore:
    """A durable record of redeemed permits, which ensures that each permit is used only once.

    The record is the SQLite file `path`. All processes with the same enforcer `name` must share this file.

    Raises:
        StorageError: The file cannot be written.
    """

    def __init__(self, name: str, gate: Gate, path: Path) -> None:
        """Open the store, and create its SQLite file if it does not exist."""
        self._name = name
        self._gate = gate
        self._path = path
        with self._transaction() as database:
            database.execute("CREATE TABLE IF NOT EXISTS taken (call TEXT PRIMARY KEY, kept_ms INTEGER) WITHOUT ROWID")
            database.execute("CREATE INDEX IF NOT EXISTS ageing ON taken (kept_ms)")
            database.execute("CREATE TABLE IF NOT EXISTS made AS SELECT ? AS time_ms", (_now_ms(),))

    def redeem(self, permit: Permit, *, is_own: bool = False) -> None:
        """Verify a permit and record its use. This method blocks.

        Args:
            permit: The permit to redeem.
            is_own: Whether this enforcer has just requested the permit for itself, so that it has no audience.

        Raises:
            VerificationError: The permit is invalid, expired, already redeemed or meant for another audience.
            AgentBlockedError: The gate blocks the agent.
            StorageError: The redemption cannot be recorded.
        """
        request = permit.request
        voters = self._gate.voters()
        require(is_own or request.audience == self._name, f"the permit's audience is not {self._name}")
        issued_ms, expires_ms = verify_permit(permit, self._gate.genesis, voters)
        require(
            issued_ms <= _now_ms() + voters.rules.max_clock_skew_ms,
            "the permit is dated in the future. Check the clocks of this host and the nodes",
        )
        # Wait until the issue time, so that any store that is created later is newer than the permit.
        time.sleep(max(issued_ms - _now_ms(), 0) / 1000)
        self._gate.require(request.agent)
        # Record the call rather than this permit, because a voter could propose the call and so obtain a second permit.
        # Under any voting rules, the row outlasts both that proposal and the validity of its approval.
        call = request.call
        keep_until_ms = issued_ms + 3 * MAX_LIFETIME_MS
        with self._transaction() as database:
            require(_now_ms() <= expires_ms, "the permit has expired")
            (created_ms,) = database.execute("SELECT time_ms FROM made").fetchone()
            require(
                issued_ms > created_ms,
                f"the permit is older than {self._path.name}, so it may already have been redeemed",
            )
            is_new = database.execute("INSERT OR IGNORE INTO taken VALUES (?, ?)", (call, keep_until_ms)).rowcount
            require(is_new, "the permit has already been redeemed")
            database.execute("DELETE FROM taken WHERE kept_ms < ?", (_now_ms(),))

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        try:
            with closing(sqlite3.connect(self._path)) as database, database:
                database.execute("PRAGMA synchronous = EXTRA")
                database.execute("BEGIN IMMEDIATE")
                yield database
        except sqlite3.Error as error:
            raise StorageError(
                f"cannot write to {self._path}: {error}. Check the directory's permissions and the disk."
            ) from error


class PermitEnforcer:
    """An enforcement point that requests permits from the voters and redeems permits.

    Use each instance on only one event loop.

    Args:
        directory: A cluster directory that contains a TLS certificate with the `enforcer` role.
        gate: The gate that provides agent statuses and the current voters.

    Raises:
        OperatorError: The TLS certificate or key is missing or invalid.
        StorageError: The store of redeemed permits cannot be created.
    """

    def __init__(self, directory: str | Path, gate: Gate) -> None:
        """Load the enforcer's TLS credentials, and open its store of redeemed permits."""
        from replication.client import ClientConfig

        # Imported here so that a client of the sidecar works without gRPC.
        from replication.permits.transport import PermitTransport

        config = ClientConfig.from_directory(directory, "enforcer")
        config.check()
        self._name = identity_from_certificate(config.certificate).name
        self._gate = gate
        self._transport = PermitTransport(config, gate.genesis)
        self._redemptions = RedemptionStore(self._name, gate, Path(directory) / "taken.db")
        self._awaiting_approval: dict[str, Permit] = {}

    async def close(self) -> None:
        """Close the connections to the voters."""
        await self._transport.close()

    async def admit(self, agent: str, call: ToolCall) -> Permit:
        """Request a permit for a tool call, or redeem the permit that accompanies the call.

        Raises:
            PermitPendingError: The call is waiting for human approval.
            PermitDeniedError: The call must not be executed, for any other reason.
        """
        try:
            self._gate.require(agent)
            return await (
                self._obtain_permit(self._request(agent, call)) if call.permit is None else self._redeem(agent, call)
            )
        except PermitDeniedError:
            raise
        except (ReplicationError, ValueError) as error:
            raise permit_denied(agent, call.tool, error) from error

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
        read_request(request.line)  # A malformed request would end the streams, which other agents' calls share.
        return request

    async def _obtain_permit(self, request: PermitRequest) -> Permit:
        voters = self._gate.voters()
        if self._awaiting_approval and (call := request.call) in self._awaiting_approval:
            if (approved := await self._request_approval(call, self._awaiting_approval.pop(call), voters)) is not None:
                return approved
            request = structs.replace(request, requested_ms=_now_ms())
        life_ms = voters.rules.permit_ttl_ms
        # Leave a third of the permit's lifetime for using it.
        collector = await self._transport.collect_verdicts(request, voters, life_ms / 1500)
        permit = collector.permit()
        if collector.outcome == VerdictValue.REVIEW:
            if (approved := await self._request_approval(request.call, permit, voters)) is None:
                raise PermitPendingError(
                    f"the call to {request.tool} is waiting for human approval: no proposal ID yet", ""
                )
            return approved
        # This process may have been suspended while it waited.
        require(_now_ms() <= request.requested_ms + life_ms, "the permit has expired")
        self._gate.require(request.agent)
        return permit

    async def _request_approval(self, call: str, permit: Permit, voters: Epoch) -> Permit | None:
        try:
            approved = await self._transport.request_approval(permit, voters)
        except PermitPendingError:
            self._awaiting_approval[call] = permit
            if len(self._awaiting_approval) > MAX_AWAITING_APPROVAL:
                del self._awaiting_approval[next(iter(self._awaiting_approval))]
            raise
        if approved is not None and approved.request.audience is None:
            await asyncio.to_thread(self._redemptions.redeem, approved, is_own=True)
        return approved

    async def _redeem(self, agent: str, call: ToolCall) -> Permit:
        permit = decode((call.permit or "").encode(), Permit)
        permitted_call = permit.request.agent, permit.request.tool, bytes(permit.request.arguments)
        require(
            permitted_call == (agent, call.tool, canonical_json(call.arguments)),
            "the permit is for a different tool call",
        )
        await asyncio.to_thread(self._redemptions.redeem, permit)
        return permit


class _SidecarEnforcer:
    """A proxy for the `PermitEnforcer` in this host's sidecar. The sidecar's responses are trusted."""

    def __init__(self, host: str, socket_path: str | None = None) -> None:
        # Imported here because it takes about 0.1 s, and clients that use gRPC do not need it.
        import httpx2

        self._url = f"http://{host}/permit"
        self._address = socket_path or host
        # Use a new connection for each call, so that a call never fails because the sidecar closed an idle one.
        limits = httpx2.Limits(max_connections=None, max_keepalive_connections=0)
        self._transport = httpx2.AsyncHTTPTransport(tls_context(uses_tls=False), uds=socket_path, limits=limits)

    async def close(self) -> None:
        """Close the connections to the sidecar."""
        await self._transport.aclose()

    async def admit(self, agent: str, call: ToolCall) -> Permit:
        """Forward a tool call to the sidecar's `PermitEnforcer.admit`."""
        import httpx2

        if not is_agent(agent):  # The name is sent in an HTTP header.
            raise permit_denied(agent, call.tool, f"the agent name must be {AGENT_FORM}")
        headers = {**REQUEST_HEADERS, "X-Agent-Id": agent, "Connection": "close"}
        try:
            request = httpx2.Request("POST", self._url, headers=headers, content=canonical_json(structs.asdict(call)))
            async with asyncio.timeout(MAX_PERMIT_TTL_MS / 1000):
                response, body = await fetch(self._transport, request, MAX_RESPONSE_BYTES)
            if response.status_code == httpx2.codes.OK:
                return decode(body, Permit)
            denial = msgspec.json.decode(body, type=_SidecarDenial)
        except (OSError, ValueError, ReplicationError, httpx2.TransportError, httpx2.InvalidURL) as error:
            problem = f"the request to the sidecar at {self._address} failed ({str(error) or type(error).__name__})"
            raise permit_denied(agent, call.tool, f"{problem}. Check that acp gate --permits is running.") from error
        if denial.reason == PermitPendingError.reason:
            raise PermitPendingError(denial.message, denial.proposal_id)
        raise PermitDeniedError(denial.message)


class _SidecarDenial(Struct, frozen=True):
    """The body of a sidecar response that does not grant a permit."""

    reason: str
    message: str
    proposal_id: str = ""


class PermitClient:
    """A client that obtains the voters' approval of tool calls.

    Create one client per process, after any fork, with `from_directory`, `from_socket` or `from_address`. Threads and
    asyncio tasks can share the client, which batches their requests. Call `close` when you are done, or use the client
    as a context manager.

    The client fails closed: if it cannot obtain a valid permit for any reason, it raises `PermitDeniedError`.

    Example:
        ```python
        from replication import PermitClient
        from replication.errors import PermitDeniedError

        with PermitClient.from_directory("demo") as permits:
            try:
                permit = permits.permit("agent-7", "transfer_funds", {"amount": 900})
            except PermitDeniedError as error:
                print("Denied:", error)
            else:
                print("Allowed:", permit.arguments)
        ```
    """

    def __init__(self, enforcer: PermitEnforcer | _SidecarEnforcer) -> None:
        """Start the client's background thread. Use a `from_*` method instead of calling this constructor."""
        self._enforcer = enforcer
        self._process_id = os.getpid()
        self._loop = asyncio.new_event_loop()
        self._closing = asyncio.Event()
        self._thread = threading.Thread(target=self._run_loop, name="permit-client", daemon=True)
        self._thread.start()

    @classmethod
    def from_directory(cls, directory: str | Path, gate: Gate | None = None) -> Self:
        """Create a client that requests permits directly from the voters, over gRPC.

        Args:
            directory: A cluster directory with `genesis.json`, `ca/ca.crt` and the enforcer's TLS certificate and key
                in `clients/`. The client records redeemed permits in this directory.
            gate: The gate that provides agent statuses and the current voters. Defaults to
                `Gate.from_directory(directory)`.

        Returns:
            The client. It connects on first use.

        Raises:
            OperatorError: A file in the directory is missing or invalid.
            StorageError: The directory is not writable.
            ImportError: gRPC or protobuf is not installed. If your agent framework requires an incompatible version of
                either, use `from_socket`.
        """
        return cls(PermitEnforcer(directory, gate or Gate.from_directory(directory)))

    @classmethod
    def from_socket(cls, path: str | Path) -> Self:
        """Create a client that requests permits through this host's sidecar, over a Unix socket.

        The client needs neither gRPC nor a TLS certificate, and trusts the sidecar's responses.

        Args:
            path: The path of the socket that the sidecar serves with `acp gate --permits unix:PATH`.

        Returns:
            The client. It connects for each tool call.
        """
        return cls(_SidecarEnforcer("localhost", os.fspath(path)))

    @classmethod
    def from_address(cls, address: str) -> Self:
        """Create a client that requests permits through this host's sidecar, over TCP.

        The connection is neither encrypted nor authenticated, and the client trusts the sidecar's responses. Use a
        loopback address.

        Args:
            address: The sidecar's permit address, as `HOST:PORT`.

        Returns:
            The client. It connects for each tool call.
        """
        return cls(_SidecarEnforcer(address))

    def permit(
        self,
        agent: str,
        tool: str,
        arguments: Mapping[str, Any],
        *,
        wait: bool = True,
        **options: Unpack[PermitOptions],
    ) -> Permit:
        """Request a permit for a tool call, and block until the voters allow or deny the call.

        Args:
            agent: The name of the agent that makes the call.
            tool: The name of the tool.
            arguments: The arguments of the call, as JSON values.
            wait: Whether to keep waiting if the call needs human approval.
            **options: Any of the following.

                * `context`: A JSON object with information about the agent's run, for the voters' policies.
                * `call_id`: An ID for the call. A request with the same ID, arguments and context resumes a pending
                  human approval, even after a restart.
                * `audience`: The name of the enforcement point that will `redeem` the permit. By default, the permit is
                  for the caller's immediate use.

        Returns:
            The permit. Call the tool with `permit.arguments`, which are the arguments that the voters approved.

        Raises:
            PermitPendingError: The call needs human approval, and `wait` is false.
            PermitDeniedError: The call must not be executed.
            CallerError: `arguments` is not a mapping, or the client is closed or was created before a fork.
        """
        return _result(self._submit(agent, ToolCall(tool, _copy_arguments(arguments), **options), wait))

    async def apermit(
        self,
        agent: str,
        tool: str,
        arguments: Mapping[str, Any],
        *,
        wait: bool = True,
        **options: Unpack[PermitOptions],
    ) -> Permit:
        """Request a permit for a tool call without blocking the event loop.

        Args:
            agent: The name of the agent that makes the call.
            tool: The name of the tool.
            arguments: The arguments of the call, as JSON values.
            wait: Whether to keep waiting if the call needs human approval.
            **options: `context`, `call_id` and `audience`, as for `permit`.

        Returns:
            The permit. Call the tool with `permit.arguments`.

        Raises:
            PermitPendingError: The call needs human approval, and `wait` is false.
            PermitDeniedError: The call must not be executed.
            CallerError: `arguments` is not a mapping, or the client is closed or was created before a fork.
        """
        return await asyncio.wrap_future(
            self._submit(agent, ToolCall(tool, _copy_arguments(arguments), **options), wait)
        )

    def redeem(self, permit: str, agent: str, tool: str, arguments: Mapping[str, Any]) -> Permit:
        """Verify and use up a permit that accompanies a tool call.

        Args:
            permit: The `text` of a permit that was requested with this enforcement point as its `audience`.
            agent: The name of the agent that makes the call.
            tool: The name of the tool.
            arguments: The arguments of the call, as JSON values.

        Returns:
            The verified permit.

        Raises:
            PermitDeniedError: The permit is invalid, expired or already redeemed, it is for another call or audience,
                or the gate blocks the agent.
            CallerError: `arguments` is not a mapping, or the client is closed or was created before a fork.
        """
        return _result(self._submit(agent, ToolCall(tool, _copy_arguments(arguments), permit=permit or ""), False))

    def close(self) -> None:
        """Close the connections, cancel pending requests and stop the background thread."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._closing.set)
            self._thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _run_loop(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._closing.wait())
            runner.run(self._enforcer.close())
            runner.run(asyncio.sleep(0.05))  # gRPC needs the loop to finish closing its streams.

    def _submit(self, agent: str, call: ToolCall, wait: bool) -> Future[Permit]:
        if self._process_id != os.getpid() or self._closing.is_set():
            raise CallerError("This PermitClient is closed or was created before a fork. Create a new PermitClient.")
        return asyncio.run_coroutine_threadsafe(self._admit(agent, call, wait), self._loop)

    async def _admit(self, agent: str, call: ToolCall, wait: bool) -> Permit:
        call = structs.replace(call, call_id=call.call_id or secrets.token_hex(16))
        while True:
            try:
                return await self._enforcer.admit(agent, call)
            except PermitPendingError:
                if not wait:
                    raise
            await asyncio.sleep(POLL_SECONDS)


def _copy_arguments(arguments: object) -> dict[str, Any]:
    if not isinstance(arguments, Mapping):
        raise CallerError(
            f"The arguments must be a mapping, not {type(arguments).__name__}. Parse JSON text with json.loads first."
        )
    return dict(arguments)


def _result(future: Future[Permit]) -> Permit:
    try:
        return future.result()
    finally:
        future.cancel()  # After Ctrl-C, the request must not go on and use up a later approval.


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
