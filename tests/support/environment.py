"""The environment of every test, which inherits only `SUITE_SETTINGS` from the user's shell.

pytest loads this plugin before any `conftest.py`. It sets the umask and all variables, and creates a home directory
and a temporary directory for the run. `PATH` has only the virtual environment and `STANDARD_PROGRAMS`. A test gets any
other program from `program`, so a test that forgets to ask for one fails even where the program is installed.

The exceptions are `tests/clients` and `tests/engines`, which get the user's `PATH` from the fixture `downloads`, and
the commands on the private machine of `tests/support/namespaces.py`, which get the system's programs.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

NOT_RUN: Final = "NOT RUN: "

STANDARD_PROGRAMS: Final = """
    awk base64 basename bash cat chgrp chmod chown cp cut date dd dirname echo env false grep head id install ln ls make
    mkdir mkfifo mktemp mv printf readlink realpath rm rmdir sed seq sh sha256sum sleep sort stat tail tee test timeout
    touch tr true truncate uname wc
    """.split()  # noqa: SIM905
"""The programs that the README requires: bash, make, awk, grep, sed and coreutils."""

SUITE_SETTINGS: Final = re.compile(
    r"CI|HYPOTHESIS_PROFILE|PAUSES|PICTURES|SIMULATION_(FROM|SEEDS)|FUZZ_(EXECUTIONS|FROM)|SOAK_(DIR|MINUTES)"
    r"|(BROWSER|CLIENTS|ENGINES|TYPESCRIPT)_DIR|(OLDEST|NEWEST)_PYTHON|UV|COVERAGE_PROCESS_CONFIG"
    r"|LD_LIBRARY_PATH"  # Some builds of Python do not start without it.
)
"""The variables that configure the suites themselves."""

DOWNLOAD_SETTINGS: Final = re.compile(
    r"PATH|HOME|XDG_(CACHE|CONFIG)_HOME|DEBIAN_MIRROR|\w+_PROXY|(PIP|UV|NPM_CONFIG|CONDA|MAMBA|SSL_CERT)_\w+"
    r"|\w+_CA_(BUNDLE|CERTS)",
    re.IGNORECASE,
)
"""The variables with which package managers reach the user's mirrors."""

_DIRECTORY_VARIABLE: Final = "TESTS_DIRECTORY"
_DOWNLOAD_VARIABLE: Final = "TESTS_DOWNLOAD_SETTINGS"
_PROGRAMS_VARIABLE: Final = "TESTS_PROGRAMS"
_OWN_DIRECTORY: Final = pytest.StashKey[Path]()


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config, args: list[str]) -> None:
    """Set up the environment. A worker or a nested run keeps that of its parent, but requests its own programs."""
    if _DIRECTORY_VARIABLE not in os.environ:
        _replace_environment(early_config, args)
    requested = Path(tempfile.mkdtemp(prefix="bin-", dir=os.environ[_DIRECTORY_VARIABLE]))
    requested.chmod(0o755)
    os.environ[_PROGRAMS_VARIABLE] = str(requested)
    os.environ["PATH"] += f":{requested}"


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Take the programs of the previous test off `PATH`, so that they cannot hide a missing request."""
    for link in Path(os.environ[_PROGRAMS_VARIABLE]).iterdir():
        link.unlink()


def _replace_environment(early_config: pytest.Config, args: list[str]) -> None:
    # The path of a Unix socket has at most 107 bytes, so the user's temporary directory is only the last resort.
    parent = next((path for path in ("/tmp", "/var/tmp") if os.access(path, os.W_OK)), None)
    os.umask(0o022)
    directory = Path(tempfile.mkdtemp(prefix="acp-", dir=parent)).resolve()
    directory.chmod(0o711)  # Some tests switch to another user.
    early_config.stash[_OWN_DIRECTORY] = directory
    for name in ("bin", "home", "tmp"):
        (directory / name).mkdir()
    args[:0] = [f"--basetemp={directory / 'pytest'}", *["--color=no"] * ("NO_COLOR" in os.environ)]
    if "CI" in os.environ:
        args.insert(0, f"--junitxml={directory / 'report.xml'}")  # .ci/tier.py saves it if the run fails.

    variables = {name: value for name, value in os.environ.items() if SUITE_SETTINGS.fullmatch(name)} | {
        "GRPC_VERBOSITY": "NONE",  # As in `acp`. Otherwise gRPC reports each server that a test stops.
        "HOME": str(directory / "home"),
        "LANG": "C.UTF-8",
        "PATH": f"{Path(sys.executable).parent}:{directory / 'bin'}",
        "TMPDIR": str(directory / "tmp"),
        "TZ": "UTC",
        _DIRECTORY_VARIABLE: str(directory),
        _PROGRAMS_VARIABLE: str(directory / "bin"),
        _DOWNLOAD_VARIABLE: json.dumps(download_settings()),
    }
    os.environ.clear()
    os.environ.update(variables)
    tempfile.tempdir = None
    time.tzset()
    for name in STANDARD_PROGRAMS:
        find_program(name)
    # nohup and background jobs ignore these signals. Child processes would inherit that, but not a handler.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


@pytest.hookimpl(trylast=True)
def pytest_unconfigure(config: pytest.Config) -> None:
    """Delete the directory of the run, unless it has the files of a failed test."""
    if directory := config.stash.get(_OWN_DIRECTORY, None):
        reporter = config.pluginmanager.get_plugin("terminalreporter")
        if reporter and {"failed", "error"} & reporter.stats.keys():
            reporter.write_line(f"The files of this run remain in {directory}")
        else:
            subprocess.run(["sh", "-c", 'chmod -R u+rwX "$0"; rm -rf "$0"', directory], check=False)


def download_settings() -> dict[str, str]:
    """Return the user's own values of `DOWNLOAD_SETTINGS`."""
    if saved := os.environ.get(_DOWNLOAD_VARIABLE):
        return dict(json.loads(saved))
    return {name: value for name, value in os.environ.items() if DOWNLOAD_SETTINGS.fullmatch(name)}


@pytest.fixture(scope="session")
def downloads() -> Iterator[None]:
    """Give a suite that installs packages the user's programs, mirrors and proxy. Loopback bypasses the proxy."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in download_settings().items():
            patch.setenv(name, value)
        patch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
        direct = f"localhost,127.0.0.1,::1,{os.environ.get('no_proxy') or os.environ.get('NO_PROXY', '')}"
        for name in ("no_proxy", "NO_PROXY"):
            patch.setenv(name, direct)
        yield


def find_program(name: str, *directories: Path) -> str | None:
    """Return the path of a program in `directories` or on the user's `PATH`, or None if it is not installed.

    The program also joins the tests' `PATH` until the current test ends, so that scripts and the product can find it.
    """
    search = [*map(str, directories), download_settings().get("PATH", os.defpath), "/usr/sbin", "/sbin"]
    if (found := shutil.which(name, path=os.pathsep.join(search))) is None:
        return None
    path = Path(found).absolute()
    if directory := os.environ.get(_PROGRAMS_VARIABLE):
        with suppress(FileExistsError):
            Path(directory, path.name).symlink_to(path)
    return str(path)


def program(name: str, *directories: Path) -> str:
    """Return the result of `find_program`, or end the test as NOT RUN if the program is not installed."""
    return find_program(name, *directories) or pytest.skip(f"{NOT_RUN}{name} is not installed")


def require_programs(*names: str) -> None:
    """Put the programs that a script calls on `PATH`, or end the test as NOT RUN if one is not installed."""
    for name in names:
        program(name)
