"""Starts and controls the broker, the process that serves a sandbox's sidecar socket and egress proxy.

The broker runs outside the sandbox. No other process of the launcher parses the program's requests, so a flood cannot
delay the supervisor. `broker_main` is the broker's own code.
"""

from __future__ import annotations

import gc
import os
import pickle
import select
import signal
import socket
import traceback
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

from replication.enforcer.sandbox.streams import Copy, flush
from replication.errors import OperatorError, ReplicationError

if TYPE_CHECKING:
    from replication.enforcer.gate.gate import Gate

SIDECAR_PATH: Final = Path("/run/acp/sidecar.sock")
"""The path of the sidecar's socket in the sandbox."""

SIDECAR_ADDRESS: Final = f"unix:{SIDECAR_PATH}"

PROXY_PORT: Final = 3128
"""The egress proxy's port on the sandbox's loopback interface."""

MAX_PORTS: Final = 64
"""The number of forwarded ports. Each takes one of the proxy's connections while it listens."""

MAX_SOCKETS: Final = MAX_PORTS + 4
"""The descriptors in one packet: the forwarded ports, the proxy, the init's socket and both ends of a terminal."""

SUSPEND: Final = b"s"
RESUME: Final = b"r"
END: Final = b"e"

START_SECONDS: Final = 60.0
"""The time that the broker has for each step of its start. Its requests to the voters time out much sooner."""

END_SECONDS: Final = 5.0
"""The time that the broker has for withdrawing its reviews before it is killed."""

_MAX_REPORT_BYTES: Final = 64 * 1024

BrokerMain = Callable[[socket.socket, socket.socket], None]


@dataclass(frozen=True)
class Cluster:
    """The cluster that judges a sandboxed program.

    Attributes:
        directory: The absolute path of the directory with the enforcer's TLS certificate.
        gate: The gate that provides the agent's status.
        trusted: The absolute paths from which the gate reads the genesis file and the status list.
        needs_follower: Whether the launcher must keep the status list in `directory` fresh, if no other process does.
    """

    directory: Path
    gate: Gate
    trusted: tuple[Path, ...]
    needs_follower: bool


class Broker:
    """A child process that serves one sandbox until `end` is called, or until the launcher has died.

    Create it in a single-threaded process that has not used gRPC.

    Args:
        main: The broker's own code. It gets the control socket, and the socket whose closing announces its exit.
        on_policy: A function that receives the kind of the agent's policy, its file, and whether it is in shadow mode.
            If the function raises an exception, the program does not start.

    Attributes:
        log: The pipe on which the broker and its follower log.
    """

    def __init__(self, main: BrokerMain, on_policy: Callable[[str, str, bool], None]) -> None:
        self._on_policy = on_policy
        self._is_serving = False
        self._control, control = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._lifeline, lifeline = socket.socketpair()
        self.log, log = os.pipe()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # Otherwise the PID could be reused before `close`.
        with control, lifeline:
            self.pid = os.fork()
            if not self.pid:
                self._control.close()
                self._lifeline.close()
                os.dup2(log, 2)
                _become_broker(main, control, lifeline)
        os.close(log)

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when the broker has exited."""
        return self._lifeline.fileno()

    def wait_for_follower(self) -> None:
        """Wait until the follower has fetched the status list, or has failed and logged why."""
        self._receive()

    def serve(self, inside: Sequence[int], published: Sequence[int]) -> None:
        """Wait until the broker is ready, and hand over sockets, which are then closed in this process.

        Args:
            inside: The init's supply of sockets, the proxy's listening socket, and those of `--port`.
            published: The listening sockets of `--publish`.

        Raises:
            ReplicationError: The broker cannot start, or the policy is refused.
        """
        self._on_policy(*self._receive())
        with suppress(ConnectionError):  # The keeper notices a broker that has died.
            socket.send_fds(self._control, [bytes([len(inside)])], [*inside, *published])
        for descriptor in (*inside, *published):
            os.close(descriptor)
        self._is_serving = True

    def suspend(self) -> None:
        """Close all connections, and refuse new ones."""
        self._send(SUSPEND)

    def resume(self) -> None:
        """Undo `suspend`."""
        self._send(RESUME)

    def end(self) -> None:
        """Close all connections, withdraw their reviews, and exit."""
        self._send(END)

    def close(self) -> None:
        """End the broker, wait until it has exited, and print the rest of its log."""
        self.end()
        if self._is_serving:
            select.select([self], [], [], END_SECONDS)
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        with closing(Copy(self.log, 2)) as rest:
            flush([rest])
        os.close(self.log)
        self._control.close()
        self._lifeline.close()

    def _send(self, message: bytes) -> None:
        with suppress(OSError):  # A broker that has died, or that does not run, relays nothing.
            self._control.send(message, socket.MSG_DONTWAIT)

    def _receive(self) -> tuple[Any, ...]:
        """Return the values that the broker passed to `report`, or raise the error that it passed."""
        message = b""
        if select.select([self._control], [], [], START_SECONDS)[0]:
            with suppress(ConnectionError):
                message = self._control.recv(_MAX_REPORT_BYTES)
        if not message:
            raise OperatorError("The process that requests the sandbox's permits did not start. Run acp doctor.")
        kind, values, attributes = pickle.loads(message)  # noqa: S301  # The program has not started yet.
        if kind is None:
            return tuple(values)
        error = kind.__new__(kind, *values)  # The constructors of some errors take other values than they store.
        vars(error).update(attributes)
        raise error


def report(control: socket.socket, outcome: tuple[object, ...] | ReplicationError) -> None:
    """Send the result of one step of the broker's start to the launcher, unless the launcher has died."""
    message = (None, outcome, {}) if isinstance(outcome, tuple) else (type(outcome), outcome.args, vars(outcome))
    with suppress(ConnectionError):
        control.send(pickle.dumps(message))


def _become_broker(main: BrokerMain, control: socket.socket, lifeline: socket.socket) -> NoReturn:
    try:
        os.setsid()
        # Ignore these signals, because a service manager sends them to every process of a unit, and the program may
        # still need the proxy while it shuts down.
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)
        os.chdir("/")  # With an empty entry in LD_LIBRARY_PATH, a worker process would load the project's libraries.
        with Path(os.devnull).open("r+b") as null:
            os.dup2(null.fileno(), 0)
            os.dup2(null.fileno(), 1)
        gc.disable()  # Imports leave no garbage.
        main(control, lifeline)
    except BaseException:
        lifeline.close()  # Announce the exit first, because writing to standard error may block.
        traceback.print_exc()
    finally:
        os._exit(0)  # The launcher's clean-up must not run here, and a name look-up may still block a thread.
