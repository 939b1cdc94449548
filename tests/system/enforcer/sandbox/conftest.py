"""The tests of `acp run` share one private machine and one cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NoReturn

import pytest
from tests.support.enforcer.sandbox import Lab, Project, running_lab
from tests.support.environment import require_programs
from tests.support.namespaces import Machine, UnavailableError, private_machine


@pytest.fixture(scope="package")
def machine(not_run: Callable[[str], NoReturn]) -> Iterator[Machine]:
    require_programs("curl", "git")
    try:
        with private_machine() as machine:
            yield machine
    except UnavailableError as error:
        not_run(str(error))


@pytest.fixture(scope="package")
def lab(machine: Machine) -> Iterator[Lab]:
    with running_lab(machine) as lab:
        yield lab


@pytest.fixture
def project(lab: Lab) -> Project:
    return lab.project()
