"""Keep the unit tests fast: a test that starts a process or uses the network belongs in `tests/integration`."""

from __future__ import annotations

import sys
from collections.abc import Iterator

import pytest

_FORBIDDEN_EVENTS = frozenset({"subprocess.Popen", "os.fork", "os.posix_spawn", "socket.bind", "socket.connect"})
_observed: set[str] = set()


def _observe(event: str, arguments: tuple[object, ...]) -> None:
    if event in _FORBIDDEN_EVENTS:
        _observed.add(event)


sys.addaudithook(_observe)


@pytest.fixture(autouse=True)
def no_processes_or_sockets() -> Iterator[None]:
    """Fail a test that started a process, or bound or connected a socket."""
    _observed.clear()
    yield
    assert not _observed, f"A unit test caused {sorted(_observed)}. Move it to tests/integration."
