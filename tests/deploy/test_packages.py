"""The lock file, and the program that installs its package sets."""

from __future__ import annotations

import hashlib
import re
import subprocess
import sys
import venv
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest
from deploy import packages
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name


def pins(name: str) -> list[Requirement]:
    return [Requirement(line) for line in re.findall(r"^[a-z][^\\\n]*", packages.locked(name), re.M)]


def names(requirements: list[Requirement]) -> set[str]:
    return {canonicalize_name(requirement.name) for requirement in requirements}


@pytest.mark.parametrize("name", packages.SETS)
def test_package_set_satisfies_its_declared_requirements(name: str) -> None:
    locked = pins(name)
    for requirement in map(Requirement, packages.declared(name)):
        versions = [next(iter(pin.specifier)).version for pin in locked if names([pin]) == names([requirement])]
        assert versions, f"{requirement} is not locked: run `make lock`"
        assert all(version in requirement.specifier for version in versions), f"{requirement}: run `make lock`"


@pytest.mark.parametrize("name", packages.SEPARATE_SETS)
def test_separate_set_has_its_requirements_and_only_hashed_packages(name: str) -> None:
    assert set(map(Requirement, packages.SEPARATE_SETS[name][0].splitlines())) <= set(pins(name)), "run `make lock`"
    assert not re.sub(
        r"[a-z0-9.-]+==\S+( ;[^\\\n]+)?( \\\n    --hash=sha256:[0-9a-f]{64})+\n", "", packages.locked(name)
    )


def test_lock_file_has_only_hashed_packages_that_belong_to_a_set() -> None:
    entry = r"[a-z0-9.-]+==\S+( ;[^\\\n]+)?( \\\n    --hash=sha256:[0-9a-f]{64})+\n    # sets:( [a-z]+)+\n"
    assert re.sub(entry, "", packages.LOCK.read_text()) == packages.HEADER


@pytest.mark.parametrize("name", ["runtime", "demo"])
def test_package_set_of_the_product_has_no_development_tool(name: str) -> None:
    tools = names([Requirement(line) for line in packages.declared("dev")]) - names(
        [Requirement(line) for other in ("runtime", "demo") for line in packages.declared(other)]
    )
    assert names(pins(name)) & tools <= {"markdown-it-py"}  # For rich.


def publish(index: Path) -> str:
    """Put a wheel of the package `sample` into a directory that serves as an index, and return the wheel's hash."""
    wheel = index / "sample/sample-1.0-py3-none-any.whl"
    wheel.parent.mkdir(parents=True)
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("sample.py", "")
        archive.writestr("sample-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: sample\nVersion: 1.0\n")
        archive.writestr("sample-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr("sample-1.0.dist-info/RECORD", "")
    (wheel.parent / "index.html").write_text(f'<a href="{wheel.name}">{wheel.name}</a>')
    return hashlib.sha256(wheel.read_bytes()).hexdigest()


@pytest.mark.parametrize("is_hash_correct", [True, False])
@pytest.mark.parametrize("settings", ["index-url = file://{index}", "no-index = true\nfind-links = {index}/sample"])
@pytest.mark.external
def test_install_uses_the_mirror_of_pip_and_enforces_hashes(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    not_run: Callable[[str], None],
    settings: str,
    is_hash_correct: bool,
) -> None:
    directory = Path(sys.prefix).parent / ".venv-uv"
    if not directory.exists():
        not_run("make has not installed uv beside this environment")
    digest = publish(tmp_path / "index") if is_hash_correct else publish(tmp_path / "index")[::-1]
    lock = f"{packages.locked('uv')}    # sets: uv\nsample==1.0 \\\n    --hash=sha256:{digest}\n    # sets: demo\n"
    (tmp_path / "lock").write_text(lock)
    (tmp_path / "pip.conf").write_text("[global]\nquiet = 1\n[install]\n" + settings.format(index=tmp_path / "index"))
    monkeypatch.setattr(packages, "LOCK", tmp_path / "lock")
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    monkeypatch.setenv("UV_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("UV_OFFLINE", "true")
    venv.create(tmp_path / "environment")

    try:
        packages.install(packages.Uv(directory), "demo", tmp_path / "environment", [])
    except subprocess.CalledProcessError:
        assert not is_hash_correct
    assert any(tmp_path.glob("environment/lib/*/site-packages/sample.py")) == is_hash_correct


@pytest.fixture
def installations(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Work in a small clone, and record whether each installation, which is only imitated, was a repair."""
    calls = []

    def install(_uv: object, _name: str, environment: Path, _projects: list[str], *, reinstall: bool) -> None:
        calls.append(reinstall)
        (environment / "bin/acp").touch()
        (next(environment.glob("lib/*/site-packages")) / "sample-1.0.dist-info").mkdir(exist_ok=True)

    for name in ("pyproject.toml", "requirements.lock"):
        (tmp_path / name).touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(packages, "ROOT", tmp_path)
    monkeypatch.setattr(packages, "LOCK", Path("requirements.lock"))
    monkeypatch.setattr(packages, "Uv", lambda _directory: None)
    monkeypatch.setattr(packages, "install", install)
    return calls


@pytest.mark.parametrize(
    ("change", "expected", "keeps_packages"),
    [
        ("touch requirements.lock pyproject.toml", [], True),
        ("echo >pyproject.toml", [False], True),
        ("rm .venv/bin/acp", [True], True),
        ("cd .venv/lib/*/site-packages; mv sample-1.0.dist-info sample-2.0.dist-info", [True], True),
        ("echo >requirements.lock", [False], False),
        ("ln -sf /missing .venv/bin/python", [False], False),
        ("mv .venv moved; ln -s moved .venv; echo >requirements.lock", [False], False),
        ("rm .venv/pyvenv.cfg", [False], False),
        ("rm .venv/.created", [False], False),
    ],
)
def test_set_up_after_a_change_repairs_only_what_it_must(
    installations: list[bool], change: str, expected: list[bool], keeps_packages: bool
) -> None:
    packages.set_up(Path("uv"), "demo", Path(".venv"), ["."])
    Path(".venv/bin/added-by-the-user").touch()
    subprocess.run(["sh", "-ec", change], check=True)
    for _ in range(2):
        packages.set_up(Path("uv"), "demo", Path(".venv"), ["."])
    assert installations[1:] == expected
    assert Path(".venv/bin/added-by-the-user").exists() == keeps_packages


@pytest.mark.parametrize(("home", "is_usable"), [("new/home", True), ("file/home", False)])
def test_user_cache_is_usable_only_if_it_can_be_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, home: str, is_usable: bool
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("HOME", str(tmp_path / home))
    assert packages.can_write_user_cache() == is_usable
