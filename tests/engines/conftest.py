"""The fixtures of the engine tests. .github/engine-tests.md describes the lab.

The tests run only if `ENGINES_DIR` names the lab's cache, as it does under `make engines`.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Generator, Iterator, Sequence
from pathlib import Path
from typing import NoReturn

import pytest
from tests.engines.lab import IMAGE, Host, Kubernetes, Lab, keeper, machine
from tests.engines.lab.cache import Cache

DIRECTORY = Path(__file__).parent
LAST_MODULE = DIRECTORY / "test_machine.py"
"""The module that stops the lab to compare the machine with its earlier state."""

TIMEOUT_SECONDS = 1200
"""The time limit of a test, including the start of the engines and the image build."""

NAMESPACES: list[tuple[Kubernetes, str]] = []
"""The namespaces of the current module, whose state is reported when a test fails."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(DIRECTORY):
            item.add_marker(pytest.mark.timeout(TIMEOUT_SECONDS))
    items.sort(key=lambda item: item.path == LAST_MODULE)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    # The error of a shared fixture is repeated at once for each further test, and needs no further description.
    if report.failed and (report.when != "setup" or report.duration > 1):
        report.sections.extend((f"namespace {name}", cluster.describe(name)) for cluster, name in NAMESPACES)
    return report


@pytest.fixture(scope="session")
def lab_cache(downloads: None, not_run: Callable[[str], NoReturn]) -> Cache:
    """The lab's downloads, on a machine that can run the lab."""
    if "ENGINES_DIR" not in os.environ:
        not_run("the engine tests run only with `make engines`")
    cache = Cache(Path(os.environ["ENGINES_DIR"]))
    try:
        cache.prepare()
    except machine.UnavailableError as error:
        not_run(str(error))
    return cache


@pytest.fixture(scope="session")
def machine_before(lab_cache: Cache) -> dict[str, set[str]]:
    """The state of the machine before the lab started."""
    keeper.remove_abandoned(lab_cache)
    return machine.snapshot()


@pytest.fixture(scope="session")
def lab(lab_cache: Cache, machine_before: object) -> Iterator[Lab]:
    """The kept lab if it is running, or else a lab that ends with the test run."""
    running = Lab.kept(lab_cache) or Lab.start(lab_cache)
    yield running
    if not running.is_kept:
        running.stop()


@pytest.fixture(scope="session")
def docker(lab: Lab) -> Host:
    """The workstation, which has Docker and Compose."""
    return lab.docker()


@pytest.fixture(scope="session")
def image(lab: Lab) -> str:
    """The tag of the project's image, built from the working tree."""
    return lab.build_image()


@pytest.fixture(scope="session")
def kubernetes(lab: Lab) -> Kubernetes:
    """The Kubernetes cluster. Its nodes have the project's image once a test has used `image`."""
    is_new = not lab.has_started("kubernetes")
    cluster = lab.kubernetes()
    if is_new and cluster.workstation.succeeds(f"docker image inspect {IMAGE}"):
        cluster.load_image(IMAGE)
    return cluster


@pytest.fixture(scope="module")
def checkout(docker: Host) -> Iterator[str]:
    """The path of this module's own copy of the working tree on the workstation."""
    parent = f"/root/checkout-{secrets.token_hex(4)}"
    yield docker.copy_source(f"{parent}/agent-consensus")
    docker.run(f"rm -rf {parent}")


@pytest.fixture(scope="module")
def boot(lab: Lab) -> Iterator[Callable[..., Host]]:
    """A function that boots a systemd host, which is deleted after the module."""
    hosts: dict[str, Host] = {}

    def boot_host(name: str, aliases: Sequence[str] = ()) -> Host:
        hosts[name] = lab.boot(name, aliases)
        return hosts[name]

    yield boot_host
    for host in hosts.values():
        host.destroy()


@pytest.fixture(scope="module")
def namespace(kubernetes: Kubernetes) -> Iterator[Callable[..., str]]:
    """A function that creates a namespace with restricted Pod Security, which is deleted after the module.

    With `create=False`, the test creates the namespace itself.
    """

    def add_namespace(name: str, *, create: bool = True) -> str:
        kubernetes.delete_namespaces([name])  # An interrupted run may have left it in a kept lab.
        NAMESPACES.append((kubernetes, name))
        if create:
            kubernetes.create_namespace(name)
        return name

    yield add_namespace
    names = [name for _, name in NAMESPACES]
    NAMESPACES.clear()
    kubernetes.delete_namespaces(names)
