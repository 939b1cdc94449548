"""Links work once, sessions end, and what is on disk opens nothing."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from replication.errors import CallerError
from replication.ui.console.sessions import LINK_SECONDS, SessionStore


@pytest.fixture
def entrance(tmp_path: Path) -> SessionStore:
    return SessionStore(tmp_path / "console")


def test_a_link_opens_one_session(entrance: SessionStore) -> None:
    link = entrance.invite("phone")
    assert entrance.who(link) is None
    session = entrance.enter(link)
    assert session is not None
    assert (entrance.who(session), entrance.who(link), entrance.who("")) == ("phone", None, None)
    assert entrance.enter(link) is None
    assert entrance.enter(session) is None


def test_sessions_end(entrance: SessionStore, monkeypatch: pytest.MonkeyPatch) -> None:
    link = entrance.invite("phone")
    late = entrance.invite("tablet")
    session = entrance.enter(link) or ""
    assert entrance.revoke("phone")
    assert not entrance.revoke("phone")
    assert entrance.who(session) is None
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now + LINK_SECONDS + 1)
    assert entrance.enter(late) is None


def test_files_hold_no_secret_and_damaged_ones_open_nothing(tmp_path: Path) -> None:
    directory = tmp_path / "console"
    entrance = SessionStore(directory)
    session = entrance.enter(entrance.invite("phone")) or ""
    (file,) = directory.iterdir()
    assert (file.stat().st_mode & 0o777, directory.stat().st_mode & 0o777) == (0o600, 0o700)
    assert session not in file.read_text()
    assert SessionStore(directory).who(session) == "phone"  # after a restart
    file.chmod(0o644)  # others could have put it there
    assert entrance.who(session) is None
    file.write_bytes(b"{}")
    file.chmod(0o600)
    assert entrance.who(session) is None


@pytest.mark.parametrize("name", ["", "..", "a/b", "ä"])
def test_names_stay_in_the_directory(tmp_path: Path, name: str) -> None:
    with pytest.raises(CallerError, match="cannot be a name"):
        SessionStore(tmp_path).invite(name)
