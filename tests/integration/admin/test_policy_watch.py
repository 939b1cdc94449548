"""Which versions of a policy `acp dev` takes for saved."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from replication.admin.enrollment.provision import parse_policy, provision_cluster
from replication.admin.local.policy_watch import PolicyWatch
from replication.policy.errors import PolicyError

FILES = {"a.toml": '[[check]]\nname = "mine"\nentry = "checks:mine"\n', "b.toml": 'agents = ["b"]\n', "checks.py": "1"}


@pytest.fixture
def watch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> PolicyWatch:
    """Return a watch of the working directory."""
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).write_text(text)
    provision_cluster(tmp_path / "cluster", nodes=1, policy=parse_policy("."))
    return PolicyWatch(tmp_path / "cluster" / "node-1")


def saved(watch: PolicyWatch) -> list[dict[str, str]]:
    versions = filter(None, [watch.poll() for _ in range(4)])
    return [{name: content.decode() for name, content in version.copy.items()} for version in versions]


def test_poll_reports_each_edited_added_and_removed_file_once(watch: PolicyWatch) -> None:
    for name in ("agent.py", ".a.toml.swp", ".#a.toml", "a.toml~"):
        Path(name).write_text("unrelated")
    assert saved(watch) == []
    expected = dict(FILES)
    for name, text in {"checks.py": "import limits", "limits.py": "2", "c.toml": 'agents = ["c"]'}.items():
        Path("temporary").write_text(text)
        Path("temporary").replace(name)
        expected[name] = text
        assert saved(watch) == [expected]
    Path("b.toml").unlink()
    del expected["b.toml"]
    assert saved(watch) == [expected]


def test_poll_ignores_file_that_an_editor_moves_away_for_a_moment(watch: PolicyWatch) -> None:
    Path("b.toml").rename("b.toml~")
    assert watch.poll() is None
    Path("b.toml~").rename("b.toml")
    assert saved(watch) == []


def test_poll_waits_until_a_half_written_file_is_closed(watch: PolicyWatch) -> None:
    with Path("b.toml").open("w") as file:
        print("[tools.pay]", file=file, flush=True)
        assert saved(watch) == []
        print("deny = true", file=file)
    assert saved(watch) == [FILES | {"b.toml": "[tools.pay]\ndeny = true\n"}]


@pytest.mark.parametrize("is_pipe", [False, True])
def test_poll_with_emptied_file_or_pipe_raises_once(watch: PolicyWatch, is_pipe: bool) -> None:
    Path("b.toml").unlink()
    (os.mkfifo if is_pipe else Path.touch)(Path("b.toml"))
    with pytest.raises(PolicyError):
        saved(watch)
    assert saved(watch) == []
