"""One run of a program in a sandbox, from the plan of its files to the list of what it changed."""

from __future__ import annotations

import logging
import os
import secrets
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from agent_consensus.formats.escape import printable
from agent_consensus.formats.names import decode_name
from replication._util.errors import ListenError
from replication._util.listener import listen_at, listening
from replication.enforcer.errors import SandboxUnavailableError
from replication.enforcer.sandbox import changes
from replication.enforcer.sandbox.broker import MAX_PORTS, PROXY_PORT, SIDECAR_ADDRESS, SIDECAR_PATH, Broker, Cluster
from replication.enforcer.sandbox.bubblewrap import explain_failure, invocation
from replication.enforcer.sandbox.clone import Clone
from replication.enforcer.sandbox.planning.environment import HOME
from replication.enforcer.sandbox.planning.git import git_directories
from replication.enforcer.sandbox.planning.layout import Layout, plan
from replication.enforcer.sandbox.planning.openings import (
    IF_SAVED,
    Openings,
    ever_writable,
    load_openings,
    save_openings,
    state_directory,
    using_home,
)
from replication.enforcer.sandbox.planning.paths import is_inside
from replication.enforcer.sandbox.planning.refusals import Protected
from replication.enforcer.sandbox.planning.safeguards import Safeguards
from replication.enforcer.sandbox.presets import Preset, preset_for
from replication.enforcer.sandbox.session import Sandbox
from replication.enforcer.sandbox.streams import reserve_standard_streams
from replication.enforcer.sandbox.supervisor import supervise_sandbox
from replication.errors import OperatorError, UsageError
from replication.protocol.schema.secrets import mask_text

_PROXY_VARIABLES: Final = {
    "http_proxy": f"http://127.0.0.1:{PROXY_PORT}",
    "https_proxy": f"http://127.0.0.1:{PROXY_PORT}",
    "no_proxy": "localhost,127.0.0.1,::1",  # These are the servers that the program starts in the sandbox.
}

_ENVIRONMENT: Final = {
    **_PROXY_VARIABLES,
    **{name.upper(): value for name, value in _PROXY_VARIABLES.items()},
    "NODE_USE_ENV_PROXY": "1",
    "ACP_SIDECAR": SIDECAR_ADDRESS,
}


class ProgramError(Exception):
    """The program cannot be started. Any other `OSError` of a run is about the launcher's own files."""

    def __init__(self, cause: OSError) -> None:
        super().__init__(cause)
        self.cause = cause


@dataclass(frozen=True)
class Launch:
    """The command line of one run, whose project is the working directory.

    Attributes:
        cluster: The cluster.
        agent: The agent's fixed name.
        command: The program and its arguments.
        openings: The openings to add to the agent's saved ones.
        reset: Whether the agent's saved openings and home directories are deleted first.
        uses_clone: Whether the program gets a clone in place of the project.
        grace_seconds: The time for which the program may stay suspended.
        require_cgroup: Whether the lack of a cgroup is an error.
        say: A function that escapes one line, and prints it to standard error.
    """

    cluster: Cluster
    agent: str
    command: Sequence[str]
    openings: Openings
    reset: bool
    uses_clone: bool
    grace_seconds: float
    require_cgroup: bool
    say: Callable[[str], None]

    def run(self, protected: Protected) -> int:
        """Run the program, and return the exit code. The calling process must have only one thread.

        Args:
            protected: The cluster's files, which the program must not read or must not change.

        Raises:
            ReplicationError: The sandbox was refused or cannot be built, so the program did not start.
            ProgramError: The program cannot be started in the sandbox.
        """
        reserve_standard_streams()
        logging.root.handlers = [_MessageHandler()]
        project = Path.cwd()
        state = state_directory(project, self.agent)
        safeguards = Safeguards(project, self.uses_clone, [project, *ever_writable()])
        safeguards.add_git()
        preset = preset_for(self.command, SIDECAR_ADDRESS, safeguards)
        clone = Clone(state / "clone", self.agent, safeguards, protected, self.say) if self.uses_clone else None
        socket_file = state / f"sidecar-{secrets.token_hex(4)}.sock"
        with ExitStack() as stack:
            sidecar = stack.enter_context(listening(f"unix:{socket_file}", "XDG_STATE_HOME", 0o600))
            # The broker comes first, so that it inherits no lock, and loads gRPC while the sandbox is built.
            on_policy = partial(self._before_program, preset, socket_file)
            broker = stack.enter_context(closing(Broker(partial(self._run_broker, sidecar), on_policy)))
            layout = self._plan(safeguards, protected, preset, clone, socket_file)
            published = [stack.enter_context(listener) for listener in self._publish(layout.openings)]
            stack.enter_context(using_home(layout.private[HOME], reset=self.reset))
            save_openings(state, layout.openings)
            if clone:
                clone.update()
            for line in _describe_layout(layout, preset):
                self.say(f"acp run: {line}.")
            stack.enter_context(changes.watch(layout.writable, state.parent, self.say))
            sandbox = Sandbox(stack.enter_context(invocation(layout)), layout, published)
            if self.cluster.needs_follower:
                broker.wait_for_follower()
            code = self._supervise(preset.command if preset else self.command, sandbox, broker)
        is_delivered = clone is None or clone.deliver()
        return code or int(not is_delivered)

    def _run_broker(self, sidecar: socket.socket, control: socket.socket, lifeline: socket.socket) -> None:
        from replication.enforcer.sandbox import broker_main  # imported here so that the supervisor does not load gRPC

        broker_main.run(self.cluster, self.agent, sidecar, control, lifeline)

    def _plan(
        self,
        safeguards: Safeguards,
        protected: Protected,
        preset: Preset | None,
        clone: Clone | None,
        socket_file: Path,
    ) -> Layout:
        project, state = safeguards.project, socket_file.parent
        # With one home directory, a program in the clone could leave code for a later run in the project itself.
        private = {HOME: state / "homes/clone", project: clone.path} if clone else {HOME: state / "homes/project"}
        files: dict[Path, bytes | Path] = {SIDECAR_PATH: socket_file}
        environment = {**_ENVIRONMENT, "ACP_AGENT": self.agent} | ({"GIT_LFS_SKIP_SMUDGE": "1"} if clone else {})
        saved = Openings() if self.reset else load_openings(state)
        # In a writable directory, --read is a restriction, which must not end because its directory is missing.
        added = [path for path in saved.read + saved.write if not is_inside(path.parent, [project, *saved.write])]
        gone = [path for path in added if not os.path.isdir(path)]  # noqa: PTH112  # It never fails.
        safeguards.notes += [f"{path} is no longer a directory, so its saved option is forgotten" for path in gone]
        openings = saved.merged(self.openings, gone)
        if preset is not None:
            files |= preset.files
            environment |= preset.environment
            environment |= {name: os.environ[name] for name in _passed_variables(preset) if name not in openings.env}
        layout = plan(
            safeguards,
            openings,
            protected,
            self.command,
            private=private,
            repositories=[clone.repository] if clone else git_directories(project),
            files=files,
            environment=environment,
        )
        return replace(layout, files={**layout.files, **preset.announcing(layout.notes)}) if preset else layout

    def _publish(self, openings: Openings) -> Iterator[socket.socket]:
        """Check the forwarded ports, and listen on the published ones."""
        ports = [*openings.port, *openings.publish]
        if len(ports) > MAX_PORTS:
            raise UsageError(f"A sandbox can forward {MAX_PORTS} ports, not {len(ports)}. {IF_SAVED}")
        for port in ports:
            if port == PROXY_PORT or ports.count(port) > 1 or not 1024 <= port <= 65535:
                raise UsageError(
                    f"Port {port} cannot be forwarded. Choose a port from 1024 to 65535 other than the proxy's "
                    f"{PROXY_PORT}, and give it to only one of --port and --publish."
                )
        for port in openings.publish:
            try:
                yield listen_at(f"127.0.0.1:{port}", "--publish")
            except ListenError:
                if port in self.openings.publish:
                    raise
                # A saved port must not prevent a second session.
                self.say(f"acp run: port {port} is in use on this host, so this run does not publish it.")
            else:
                self.say(f"acp run: a server on port {port} of the sandbox is at http://localhost:{port}")

    def _supervise(self, command: Sequence[str], sandbox: Sandbox, broker: Broker) -> int:
        gate = self.cluster.gate
        try:
            return supervise_sandbox(
                gate, self.agent, command, self.grace_seconds, sandbox, broker, require_cgroup=self.require_cgroup
            )
        except SandboxUnavailableError as error:
            raise explain_failure() or error from None
        except OSError as error:
            raise ProgramError(error) from error

    def _before_program(self, preset: Preset | None, socket_file: Path, kind: str, file: str, is_shadow: bool) -> None:
        socket_file.unlink()  # The sandbox's mount keeps the socket, and a killed launcher leaves nothing behind.
        policy = f"{decode_name(self.agent)} is judged by {_describe_policy(kind, file)}"
        if is_shadow and preset is not None:
            raise OperatorError(
                f"{policy} in shadow mode, which would stop none of {preset.name}'s tool calls. Remove mode = "
                '"shadow" from the file at every voter, or select an agent with an enforcing file with --agent.'
            )
        mode = " in SHADOW MODE, which stops no tool calls. Connections still need a permit" if is_shadow else ""
        self.say(f"acp run: {policy}{mode}.")


class _MessageHandler(logging.Handler):
    """Writes each record as one short line between the program's output."""

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):
            os.write(2, f"acp run: {printable(mask_text(self.format(record)))}\n".encode())


def _passed_variables(preset: Preset) -> list[str]:
    return [name for name in preset.variables if name in os.environ]


def _describe_policy(kind: str, file: str) -> str:
    if not kind:
        return "policies that differ between the voters"
    if kind != "file":
        return f'a policy of kind "{kind}"'
    return f"the policy file {file}" if file else "no policy file, so each new host needs an approval"


def _describe_layout(layout: Layout, preset: Preset | None) -> Iterator[str]:
    if layout.writable:
        advice = ". --clone prevents that" if layout.project in layout.writable else ""
        directories = ", ".join(map(str, layout.writable))
        yield f"the program can change {directories}, and can leave code there that runs outside the sandbox{advice}"
    top = next((path for path in (layout.project, *layout.project.parents) if os.access(path / ".git", os.F_OK)), None)
    if top and not is_inside(top, [layout.project, *layout.writable, *layout.readable]):
        yield f"git will not find its repository from this subdirectory. To use git, start acp run in {top}"
    if any(value for name, value in os.environ.items() if name.lower() in ("http_proxy", "https_proxy", "all_proxy")):
        yield "the sandbox does not use the proxy in your environment, so it reaches only hosts that need no proxy"
    if layout.openings != Openings():
        yield f"saved for this agent and project until --reset: {layout.openings}"
    if preset is not None:
        passed = ", ".join(_passed_variables(preset))
        yield f"the preset for {preset.name} adds its hook{f' and passes {passed}' if passed else ''}"
    yield from layout.notes
