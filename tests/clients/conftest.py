"""Fixtures that find the third-party programs which `make integrations` installs.

The programs are in `.venv-clients`, or in the directory that `CLIENTS_DIR` names:

    node_modules/   the npm packages of `package.json`
    programs/bin/   Node.js, Temporal, Traefik, Caddy, OPA, llama.cpp, Firefox and geckodriver from conda-forge
    model.gguf      the language model that `small_model.py` downloads

A test whose program is missing reports NOT RUN. The fixtures have session scope, so any other fixture can use them.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.support import environment

CLIENTS_DIR = Path(os.environ.get("CLIENTS_DIR") or Path(__file__).resolve().parents[2] / ".venv-clients")
INSTALLED = (CLIENTS_DIR / "node_modules" / ".bin", CLIENTS_DIR / "programs" / "bin")


@pytest.fixture(scope="session", autouse=True)
def clients_path(downloads: None) -> str:
    """Return a value for `PATH` in which the installed programs come first."""
    return os.pathsep.join([*map(str, INSTALLED), os.environ["PATH"]])


@pytest.fixture(scope="session")
def program() -> Callable[[str], Path]:
    """Return a function that finds a program, for example `program("traefik")`."""
    return lambda name: Path(environment.program(name, *INSTALLED))


@pytest.fixture(scope="session")
def node_modules() -> Path:
    """Return the directory of the npm packages. To import them, link it into the directory of the script."""
    if not (CLIENTS_DIR / ".npm").exists():
        pytest.skip(f"{environment.NOT_RUN}node_modules not found. Run `make integrations`")
    return CLIENTS_DIR / "node_modules"


@pytest.fixture(scope="session")
def small_model() -> Path:
    """Return the file of a language model that llama.cpp can serve."""
    if not (CLIENTS_DIR / "model.gguf").exists():
        pytest.skip(f"{environment.NOT_RUN}the language model is not downloaded. Run `make integrations`")
    return CLIENTS_DIR / "model.gguf"
