"""The processes of one sandbox, from the start of bubblewrap to the exit of the last process.

    supervisor        the original process: relays streams, signals and job control (see `job`)
      broker          serves the program's requests for connections and permits
      keeper          follows the gate, and suspends or kills everything below it
        bubblewrap
          init        process 1 of the sandbox (see `init`)
            program

If any of these processes dies, the sandbox ends. The keeper reads nothing that the program sends.
"""

from __future__ import annotations

import inspect
import json
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import NoReturn

from replication._util.host.linux import memory_file
from replication.enforcer.errors import SandboxUnavailableError
from replication.enforcer.sandbox import init
from replication.enforcer.sandbox.broker import MAX_SOCKETS, PROXY_PORT, Broker
from replication.enforcer.sandbox.bubblewrap import Invocation
from replication.enforcer.sandbox.cgroup import Cgroup
from replication.enforcer.sandbox.job import Job
from replication.enforcer.sandbox.planning import self_test
from replication.enforcer.sandbox.planning.layout import Layout
from replication.enforcer.sandbox.process_tree import FORWARDED, ProcessTree, descendants, kill_orphans
from replication.enforcer.sandbox.streams import advance

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Sandbox:
    """How to build a sandbox."""

    bubblewrap: Invocation
    """The command that builds the layout."""
    layout: Layout
    """The contents. Only the program gets the environment, so `LD_PRELOAD` cannot affect bubblewrap or the init."""
    published: Sequence[socket.socket]
    """The host's listening sockets for `--publish`, which are closed once the broker has them."""


class SandboxTree(ProcessTree):
    """A process tree whose program is bubblewrap, and whose connections a broker holds."""

    def __init__(self, cgroup: Cgroup | None, broker: Broker) -> None:
        super().__init__(cgroup)
        self._broker = broker

    def run(self, sandbox: Sandbox, command: Sequence[str], keep: Callable[[], int]) -> int:
        """Run a command in a sandbox, and return the exit code when no process of the sandbox is left.

        Args:
            sandbox: The sandbox.
            command: The program and its arguments.
            keep: The function that the keeper runs. It controls this tree, and returns the exit code.

        Raises:
            SandboxUnavailableError: Bubblewrap or the self-test failed.
            OSError: The program cannot be started.
        """
        control, init_control = socket.socketpair(type=socket.SOCK_SEQPACKET)
        log, keeper_log = os.pipe()
        unrelated = descendants()
        if self._fork_keeper():
            for unneeded in (control, *sandbox.published):
                unneeded.close()
            os.close(log)
            os.dup2(keeper_log, 2)
            self._keep(sandbox, command, init_control, keep)
        init_control.close()
        os.close(keeper_log)
        with control, os.fdopen(log, errors="replace") as log_file, ExitStack() as cleanup:
            cleanup.callback(self._collect, unrelated)
            signal.pthread_sigmask(signal.SIG_SETMASK, self._original_mask)  # Ctrl-C interrupts the start.
            _, descriptors, _, _ = socket.recv_fds(control, 1, MAX_SOCKETS)
            if not descriptors:
                raise SandboxUnavailableError(f"cannot start the sandbox: {log_file.read().strip()}")
            self._broker.serve(descriptors[2:], [listener.detach() for listener in sandbox.published])
            is_written = Job(control, descriptors[:2], (log, self._broker.log), self._tell_keeper, cleanup).run()
        return self.exit_code or int(not is_written)

    def _keep(
        self, sandbox: Sandbox, command: Sequence[str], control: socket.socket, keep: Callable[[], int]
    ) -> NoReturn:
        """Be the keeper, which must never return into the supervisor's callers."""
        code = 1
        supervisor = os.getppid()
        try:
            with control:
                self._start_bubblewrap(sandbox, command, control.fileno())
            code = keep()
            if os.getppid() == supervisor:
                os.kill(supervisor, signal.SIGCONT)  # A stopped supervisor could not clean up.
        except OSError as error:
            os.write(2, os.fsencode(f"{error}\n"))
        finally:
            os._exit(code)

    def _start_bubblewrap(self, sandbox: Sandbox, command: Sequence[str], control: int) -> None:
        script = memory_file(inspect.getsource(init).encode())
        settings = {
            "control": control,
            "command": list(command),
            "environment": dict(sandbox.layout.environment),
            "ports": [PROXY_PORT, *sandbox.layout.openings.port],
            "home_links": {str(link): str(target) for link, target in sandbox.layout.home_links.items()},
            "self_test": sandbox.layout.self_test,
            "self_test_source": inspect.getsource(self_test),
        }
        python = [os.path.realpath(sys.executable), "-I", "-S", f"/proc/self/fd/{script}"]
        self._spawn(
            [*sandbox.bubblewrap.argv, "--as-pid-1", "--die-with-parent", "--", *python],
            user=None,
            # A service manager signals every process of a unit. If bubblewrap died, the program could not shut down.
            blocked=FORWARDED,
            env={},
            cwd="/",
            stdin=memory_file(json.dumps(settings).encode()),
            stdout=2,
            pass_fds=(*sandbox.bubblewrap.descriptors, script, control),
        )

    def _collect(self, unrelated: Sequence[int]) -> None:
        """End the sandbox from the supervisor, and wait until its processes have exited."""
        self._broker.end()
        os.close(self._to_keeper)
        self.exit_code = os.waitstatus_to_exitcode(os.waitpid(self._child, 0)[1])
        if self.exit_code < 0:  # The keeper was killed, and the supervisor has adopted its children.
            self.exit_code = 128 - self.exit_code
            kill_orphans(unrelated)
        if self._cgroup:
            self._cgroup.remove()

    def wait(self, seconds: float) -> bool:
        """Wait as `ProcessTree.wait` does, and end the sandbox if the broker has died."""
        if super().wait(seconds) and advance((), [self._broker.fileno()], 0):
            self._kill()
            logger.error("terminated the program because the process that serves its requests has exited")
        return self.exit_code is None

    def suspend(self) -> None:
        """Close the connections, and suspend the processes."""
        if not self._is_suspended:
            self._broker.suspend()
        super().suspend()

    def resume(self) -> None:
        """Undo `suspend`."""
        self._broker.resume()
        super().resume()

    def end(self) -> None:
        """Close the connections, and kill the processes.

        No SIGTERM is sent first, because a grace period would give a hostile program time to do harm.
        """
        self._broker.end()
        if self.exit_code is None:  # Killing bubblewrap ends the sandbox sooner than a search for its processes.
            os.kill(self._child, signal.SIGKILL)
        self._kill()

    def _forward(self, number: int, *, to_group: bool) -> None:
        if number == signal.SIGKILL:  # The init delivers the other signals.
            super()._forward(number, to_group=to_group)
