"""A client that requests permits throughout a test, and counts the outcomes."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping
from typing import Self

from tests.engines.lab.commands import SCRIPTS, wait_until
from tests.engines.lab.hosts import Host


class PermitProbe:
    """A context manager that requests one permit after another, with no retries of its own.

    The block starts after the first grant, and refusals count from that grant on. At the end of the block, the probe
    raises an error if its client has exited, so that a dead client never passes for one without refusals.

    Args:
        host: The host on which to run `python`.
        python: A command that runs Python with the product installed, and forwards the standard input. An example is
            `kubectl exec -i POD -- python`.
        address: The sidecar's address, as `unix:PATH` or `HOST:PORT`.
        agent: The agent in each request.
        tool: The tool in each request.
        arguments: The arguments in each request.
        interval: The pause before each request, in seconds.
        cwd: The working directory of the command.
        env: Additional variables for the command.
    """

    def __init__(
        self,
        host: Host,
        python: str,
        address: str,
        *,
        agent: str = "agent-7",
        tool: str = "read_file",
        arguments: Mapping[str, object] | None = None,
        interval: float = 0.5,
        cwd: str = "/root",
        env: Mapping[str, str] | None = None,
    ) -> None:
        program = (SCRIPTS / "request_permits.py").read_text(encoding="utf-8")
        options = [address, agent, tool, json.dumps(dict(arguments or {})), str(interval)]
        self._process = host.start(f"{python} -c {shlex.quote(program)} {shlex.join(options)}", cwd=cwd, env=env)
        self._process.description = f"[{host.name}] the permit probe in `{python}`"

    def __enter__(self) -> Self:
        try:
            self.wait_for_grants(1)
        except BaseException:
            self._process.stop()
            raise
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is not None:
            self._process.stop()
            return
        self._require_running()
        self._process.wait()

    @property
    def granted(self) -> int:
        """The number of permits so far."""
        return self._outcomes().count(None)

    @property
    def refusals(self) -> list[str]:
        """The time and the error of each request that failed after the first grant."""
        outcomes = self._outcomes()
        start = outcomes.index(None) if None in outcomes else 0
        return [refusal for refusal in outcomes[start:] if refusal is not None]

    def wait_for_grants(self, count: int, seconds: float = 120) -> None:
        """Wait for `count` more permits."""
        target = self.granted + count

        def has_reached_target() -> bool:
            self._require_running()
            return self.granted >= target

        try:
            wait_until(has_reached_target, f"the probe has {count} more permits", seconds)
        except TimeoutError as error:
            error.add_note(f"The last refusals: {self.refusals[-3:]}")
            raise

    def _outcomes(self) -> list[str | None]:
        complete_lines = self._process.result().stdout.split("\n")[:-1]
        return [json.loads(line)["refusal"] for line in complete_lines if line.startswith('{"refusal"')]

    def _require_running(self) -> None:
        if not self._process.is_running:
            raise RuntimeError(f"{self._process.description} exited early:\n{self._process.stop().stderr[-3000:]}")
