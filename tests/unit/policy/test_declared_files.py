"""Tests of which files a copy of a policy has, and of how a node's copy follows its source."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from replication.admin.hosts.backup_format import stored_content, stored_text
from replication.policy.declared_files import MAX_DECLARED_BYTES, MAX_DECLARED_FILES
from replication.policy.errors import PolicyError
from replication.policy.source_files import SourceFiles, read_copy, write_copy
from replication.policy.source_record import read_record, record_source, source_paths

PROJECT = {
    "blocked.txt": "agent-9",
    "tests.toml": "",
    "helper.py": "",
    "rules/a.py": "import helper",
    "rules/deep/b.json": "{}",
    "rules/.secret": "",
    "rules/__pycache__/a.pyc": "",
    ".env": "KEY=1",
    "alice-laptop.key": "",
    "rules/host.token": "",
    ".git/config": "",
    "cluster/genesis.json": "",
    "cluster/clients/admin.key": "",
    "cluster/clients/admin.crt": "",
    "cluster/node-1/node.log": "",
    "founding/ca/ca.key": "",
    "node/keys/signing.pem": "",
}


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


@pytest.fixture
def project(tmp_path: Path) -> Path:
    write(tmp_path, {"outside.txt": ""})
    write(tmp_path / "project", PROJECT)
    return tmp_path / "project"


def declaring(project: Path, *patterns: str) -> SourceFiles:
    (project / "voter.py").write_text(f"ACP_FILES = {list(patterns)!r}")
    return SourceFiles.read(project / "voter.py")


EVERYTHING = {"blocked.txt", "helper.py", "rules/a.py", "rules/deep/b.json"}


@pytest.mark.parametrize(
    ("pattern", "names"),
    [
        ("blocked.txt", {"blocked.txt"}),
        ("./blocked.txt", {"blocked.txt"}),
        ("rules/*.py", {"rules/a.py", "helper.py"}),
        ("rules/", EVERYTHING - {"blocked.txt"}),
        ("**/*.json", {"rules/deep/b.json"}),
        ("*", EVERYTHING),
        ("**", EVERYTHING),
        ("**/*", EVERYTHING),
    ],
)
def test_copy_has_the_declared_files_and_their_imports(project: Path, pattern: str, names: set[str]) -> None:
    assert declaring(project, pattern).copy.keys() == {"policy.toml", "voter.py", *names}


def test_private_key_is_not_copied_under_any_name(project):
    write(project, {"rules/client.pem": "A comment\n-----BEGIN EC PRIVATE KEY-----\n"})
    with pytest.raises(PolicyError, match=r"client\.pem has a private key"):
        declaring(project, "rules")


@pytest.mark.parametrize("table", ["[voter]", '[[check]]\nname = "own"'])
def test_policy_file_declares_files_and_a_module_declares_those_beside_it(project: Path, table: str) -> None:
    write(project, {"rules/main.py": 'ACP_FILES: list[str] = ["deep"]'})
    write(project, {"mine.toml": f'{table}\nentry = "rules.main:f"\nfiles = ["blocked.txt"]'})
    names = ["blocked.txt", "mine.toml", "rules/deep/b.json", "rules/main.py"]
    assert SourceFiles.read(project / "mine.toml").names == names


@pytest.mark.parametrize(
    "pattern",
    [
        *("absent.txt", "rules/*.txt", "", ".", "a\0", "tests.toml", "../outside.txt", "rules/../.env"),
        *(".env", ".*", ".git", "rules/.secret", "cluster", "**/*.key", "*/*/*.pem", "cluster/node-1/node.log"),
    ],
)
def test_pattern_without_a_file_that_may_be_copied_is_an_error(project: Path, pattern: str) -> None:
    with pytest.raises(PolicyError, match=r"voter\.py declares"):
        declaring(project, "blocked.txt", pattern)


def test_absolute_path_and_policy_in_a_cluster_directory_are_errors(project: Path) -> None:
    for directory, pattern in (project, str(project / "blocked.txt")), (project / "cluster", "*"):
        with pytest.raises(PolicyError):
            declaring(directory, pattern)


@pytest.mark.parametrize("target", [".env", ".git", "cluster/clients/admin.key", "cluster/clients", "../outside.txt"])
def test_link_to_a_private_file_is_an_error(project: Path, target: str) -> None:
    (project / "rules/link").symlink_to(project / target)
    with pytest.raises(PolicyError, match="leads to"):
        declaring(project, "rules")


def test_imported_link_must_not_lead_to_a_key(project: Path) -> None:
    write(project, {"voter.py": "import key"})
    (project / "key.py").symlink_to("node/keys/signing.pem")
    with pytest.raises(PolicyError, match="leads to"):
        SourceFiles.read(project / "voter.py")


def test_declared_pipe_is_an_error_and_does_not_block(project: Path) -> None:
    os.mkfifo(project / "pipe")
    with pytest.raises(PolicyError):
        declaring(project, "pipe")


def test_kubernetes_volume_has_declared_files(tmp_path: Path) -> None:
    write(tmp_path / "..2027", {"voter.py": 'ACP_FILES = ["*.txt"]', "blocked.txt": "agent-9"})
    (tmp_path / "..data").symlink_to("..2027")
    for name in ("voter.py", "blocked.txt"):
        (tmp_path / name).symlink_to(f"..data/{name}")
    assert SourceFiles.read(tmp_path / "voter.py").copy["blocked.txt"] == b"agent-9"


@pytest.mark.parametrize(
    "code",
    [
        'ACP_FILES = "blocked.txt"',
        'ACP_FILES = [f"{name}.txt"]',
        'ACP_FILES = []\nACP_FILES += ["blocked.txt"]',
        'ACP_FILES = []\nACP_FILES.append("blocked.txt")',
        'if True:\n    ACP_FILES = ["blocked.txt"]',
    ],
)
def test_declaration_that_needs_running_is_an_error(project: Path, code: str) -> None:
    write(project, {"voter.py": code})
    with pytest.raises(PolicyError, match=r"voter\.py:\d: ACP_FILES"):
        SourceFiles.read(project / "voter.py")


def test_declared_files_have_limits(project: Path) -> None:
    (project / "big").write_bytes(bytes(MAX_DECLARED_BYTES))
    write(project / "many", dict.fromkeys(map(str, range(MAX_DECLARED_FILES)), ""))
    for pattern in ("big", "many"):
        declaring(project, pattern)
        with pytest.raises(PolicyError, match="limit"):
            declaring(project, pattern, "blocked.txt")


@pytest.mark.parametrize(
    ("code", "names"),
    [
        ("import rules.other", ["rules/a.py"]),
        ("import rules", ["rules/a.py"]),
        ('importlib.import_module(f"rules.{name}")', ["rules/a.py"]),
        ('(Path(__file__).parent / "blocked.txt").exists()', ["blocked.txt"]),
        ('ACP_FILES = ["blocked.txt"]\nopen("blocked.txt"), "*", ".env", "cluster"', []),
    ],
)
def test_left_behind_has_the_files_that_the_code_seems_to_use(project: Path, code: str, names: list[str]) -> None:
    write(project, {"voter.py": code, "rules/other.py": ""} if "other" in code else {"voter.py": code})
    assert SourceFiles.read(project / "voter.py").left_behind() == names


def test_node_copy_loses_stale_files_and_keeps_what_the_voter_wrote(project: Path, tmp_path: Path) -> None:
    write(tmp_path, {"local/genesis.json": ""})
    node = tmp_path / "local/node-1"
    copy = node / "policy"

    def install(source: SourceFiles) -> None:
        write_copy(copy, source.copy)
        record_source(node, source)
        assert read_copy(copy) == SourceFiles.read(copy).copy == source.copy

    first = declaring(project, "rules", "*.txt")
    install(first)
    assert str(project / "blocked.txt") in source_paths(node, "policy"), "agents must not change it"
    write(copy, {"seen.txt": "x" * (MAX_DECLARED_BYTES + 1)})
    install(first)

    (project / "blocked.txt").unlink()
    write(project, {"blocked.txt/now.txt": ""})
    assert project / "blocked.txt/now.txt" in read_record(node).edits(declaring(project, "*.txt"))
    install(declaring(project, "*.txt"))
    assert sorted(file.name for file in copy.iterdir()) == ["blocked.txt", "policy.toml", "seen.txt", "voter.py"]


@pytest.mark.parametrize(
    "content", [b"", b"text\r\n", "é".encode() * 9, bytes(99), b"\xff\xfea", b"\0base64:" + b"A" * 40]
)
def test_backup_stores_any_content_in_about_twice_its_size(content: bytes) -> None:
    text = json.dumps(stored_text(content))
    assert stored_content(json.loads(text)) == content
    assert len(text) <= 2 * len(content) + 20
