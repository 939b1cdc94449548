"""Fixtures that find the third-party programs which `make integrations` installs.

The programs are in `.venv-clients`, or in the directory that `CLIENTS_DIR` names:

    node_modules/   the npm packages of `package.json`
    programs/bin/   Node.js, tmux, Traefik and Caddy from conda-forge

A test whose program is missing reports NOT RUN. The fixtures have session scope, so any other fixture can use them.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import pytest
from tests.conftest import NOT_RUN

CLIENTS_DIR = Path(os.environ.get("CLIENTS_DIR") or Path(__file__).resolve().parents[2] / ".venv-clients")


def _missing(name: str) -> NoReturn:
    pytest.skip(f"{NOT_RUN}{name} not found. Run `make integrations`")


@pytest.fixture(scope="session")
def clients_path() -> str:
    """Return a value for `PATH` in which the installed programs come first."""
    installed = (CLIENTS_DIR / "node_modules" / ".bin", CLIENTS_DIR / "programs" / "bin")
    return os.pathsep.join([*map(str, installed), os.environ["PATH"]])


@pytest.fixture(scope="session")
def program(clients_path: str) -> Callable[[str], Path]:
    """Return a function that finds a program, for example `program("traefik")`."""

    def find(name: str) -> Path:
        return Path(shutil.which(name, path=clients_path) or _missing(name))

    return find


@pytest.fixture(scope="session")
def node_modules() -> Path:
    """Return the directory of the npm packages. To import them, link it into the directory of the script."""
    if not (CLIENTS_DIR / ".npm").exists():
        _missing("node_modules")
    return CLIENTS_DIR / "node_modules"
