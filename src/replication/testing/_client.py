"""`InProcessClient`, with the operations by which a test plays the approvers and the clock."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal

from agent_consensus.client import PermitClient
from agent_consensus.pending import PendingCall
from replication._util.times import parse_duration_ms
from replication.errors import CallerError
from replication.testing._node import InProcessNode
from replication.testing._sidecar import InProcessSidecar
from replication.testing._thread import LoopThread


class InProcessClient(PermitClient):
    """A `PermitClient` for unit tests, which enforces a policy file in this process.

    The client runs one voter and a sidecar in a thread, and starts without pending calls, grants or used limits. It
    protects nothing, because the agent's process can approve its own calls.

    Example:
        ```python
        from agent_consensus.errors import PermitPendingError
        from replication.testing import InProcessClient

        with InProcessClient("support.toml") as permits:
            try:
                permits.permit("support", "refund", {"amount": 450}, conversation="T-1", wait=False)
            except PermitPendingError as pending:
                permits.approve(pending.call)
        ```
    """

    _is_genuine = True

    def __init__(self, policy: str | Path, *, replaces: PermitClient | None = None) -> None:
        """Load a policy. Close the client afterward, or use it in a `with` statement.

        Args:
            policy: The path of a policy file, or of a directory of policy files.
            replaces: A client that the application has created itself, for example at import. Its requests go to this
                client's voter until this client is closed.

        Raises:
            OperatorError: The policy is unreadable or invalid. The message names the file and the line.
            CallerError: `replaces` is not a `PermitClient`.
        """
        if replaces is not None and type(replaces) is not PermitClient:
            raise CallerError(f"replaces must be the application's PermitClient, not {type(replaces).__name__}.")
        super().__init__()
        with ExitStack() as cleanup:
            self._thread = LoopThread()
            cleanup.callback(self._thread.close)
            self._thread.run(self._start(Path(policy).absolute()))
            if replaces is not None:
                cleanup.callback(setattr, replaces, "_sidecar", replaces._sidecar)
                replaces._sidecar = self._sidecar
            self._cleanup = cleanup.pop_all()

    async def _start(self, policy: Path) -> None:
        self._node = InProcessNode(policy, self._thread.cleanup)
        await self._node.start()
        self._sidecar = sidecar = InProcessSidecar(self._thread, self._node)
        self._thread.cleanup.push_async_callback(sidecar.stop)

    @classmethod
    def fixture(cls, policy: str | Path, *, replaces: PermitClient | None = None) -> Any:
        """Return a pytest fixture that gives each test a new client.

        Args:
            policy: The path of a policy file, or of a directory of policy files.
            replaces: The application's own client, as for the constructor. The fixture then also applies to the tests
                that do not request it, so that none of them reaches a real cluster.

        Returns:
            The fixture. Assign it to a name, such as `permits`, in a test module or in `conftest.py`.
        """
        import pytest  # Not a dependency: other test runners use the constructor.

        path = Path(policy).absolute()  # A test may change the working directory.

        @pytest.fixture(autouse=replaces is not None)
        def in_process_client() -> Iterator[InProcessClient]:
            """A permit client that enforces a policy file without a cluster."""
            with cls(path, replaces=replaces) as client:
                yield client

        return in_process_client

    def approve(self, call: PendingCall) -> None:
        """Approve a pending call as all the approvers that it needs. The tool runs when the application resumes it.

        Args:
            call: A call from `pending` or `PermitPendingError.call`.

        Raises:
            CallerError: The call is not waiting for approvers.
        """
        self._decide(call, "approve", "")

    def deny(self, call: PendingCall, reason: str = "") -> None:
        """Deny a pending call as an approver.

        Args:
            call: A call from `pending` or `PermitPendingError.call`.
            reason: The approver's reason, which the model receives.

        Raises:
            CallerError: The call is not waiting for approvers.
        """
        self._decide(call, "reject", reason)

    def _decide(self, call: PendingCall, value: Literal["approve", "reject"], reason: str) -> None:
        if not isinstance(call, PendingCall):
            raise CallerError(f"call must be a PendingCall, not {type(call).__name__}. Take one from pending(AGENT).")
        self._thread.run(self._node.decide_call(call, value, reason))

    def grant(self, agent: str, tool: str, argument: str, value: object, *, duration: str | timedelta = "30d") -> None:
        """Give one exact value a trusted origin, as approvers do. Calls that are already pending stay pending.

        Args:
            agent: The name of the agent.
            tool: The name of the tool.
            argument: The name of the argument.
            value: The value. For an argument that is a list, grant each element.
            duration: How long the grant lasts, as a `timedelta` or as text such as `"12h"`.

        Raises:
            CallerError: A cluster would refuse the grant.
        """
        self._thread.run(self._node.grant(agent, tool, argument, value, _milliseconds(duration)))

    def advance(self, duration: str | timedelta) -> None:
        """Move this client's clock forward, so that reviews and grants expire and calls leave the window of a limit.

        The application's clock does not change, and neither does the time for which a request waits.

        Args:
            duration: A `timedelta`, or text such as `"90m"` or `"1d12h"`.

        Raises:
            CallerError: The duration is malformed or not positive.
        """
        self._thread.run(self._node.advance(_milliseconds(duration)))

    def close(self) -> None:
        """Stop the voter, and restore the replaced client. Waiting requests end, and later ones raise `CallerError`."""
        self._cleanup.close()


def _milliseconds(duration: str | timedelta) -> int:
    if isinstance(duration, str):
        return parse_duration_ms(duration, "duration")
    if not isinstance(duration, timedelta) or duration <= timedelta():
        raise CallerError(f'duration must be a positive timedelta or text such as "24h", not {duration!r:.80}.')
    return duration // timedelta(milliseconds=1)
