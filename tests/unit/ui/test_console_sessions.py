"""Tests for the console's sign-in links and sessions."""

from __future__ import annotations

import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from replication.errors import CallerError
from replication.ui.console.context import Console, NotSignedInError
from replication.ui.console.sessions import LINK_SECONDS, SessionStore


@pytest.fixture
def sessions(tmp_path: Path) -> SessionStore:
    return SessionStore(tmp_path / "console")


def test_sign_in_link_creates_only_one_session(sessions: SessionStore) -> None:
    link = sessions.invite("phone")
    assert sessions.session_holder(link) is None
    session = sessions.enter(link)
    assert session is not None
    assert (sessions.session_holder(session), sessions.session_holder(link), sessions.session_holder("")) == (
        "phone",
        None,
        None,
    )
    assert sessions.enter(link) is None
    assert sessions.enter(session) is None


def test_session_store_rejects_revoked_session_and_expired_link(
    sessions: SessionStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = sessions.invite("phone")
    late = sessions.invite("tablet")
    session = sessions.enter(link) or ""
    sessions.close(session)
    sessions.close(session)  # A repeated sign-out is no error.
    assert sessions.session_holder(session) is None
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now + LINK_SECONDS + 1)
    assert sessions.enter(late) is None


def test_further_link_ends_only_the_unused_link(sessions: SessionStore) -> None:
    first = sessions.enter(sessions.invite("operator")) or ""
    unused = sessions.invite("operator")
    second = sessions.enter(sessions.invite("operator")) or ""
    assert (sessions.enter(unused), *map(sessions.session_holder, (first, second))) == (None, "operator", "operator")
    sessions.close(first)
    assert list(map(sessions.session_holder, (first, second))) == [None, "operator"]


def test_session_file_is_stored_and_loaded_securely(tmp_path: Path) -> None:
    directory = tmp_path / "console"
    sessions = SessionStore(directory)
    session = sessions.enter(sessions.invite("phone")) or ""
    (file,) = directory.iterdir()
    assert (file.stat().st_mode & 0o777, directory.stat().st_mode & 0o777) == (0o600, 0o700)
    assert session not in file.read_text()
    assert SessionStore(directory).session_holder(session) == "phone"  # after a restart
    file.chmod(0o644)  # Another user could have written this file.
    assert sessions.session_holder(session) is None
    file.write_bytes(b"{}")
    file.chmod(0o600)
    assert sessions.session_holder(session) is None


@pytest.mark.parametrize("name", ["", "..", "a/b", "ä"])
def test_session_store_rejects_names_that_are_unsafe_as_file_names(tmp_path: Path, name: str) -> None:
    with pytest.raises(CallerError, match="Invalid name"):
        SessionStore(tmp_path).invite(name)


def test_page_whose_session_ends_while_it_is_read_asks_to_sign_in():
    console = Console(Mock(), "http://localhost/base", lambda _: Mock(user=lambda _: None))
    with pytest.raises(NotSignedInError):
        console.render(Mock(scope={"started": 0.0}), "agent.html")
