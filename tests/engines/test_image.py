"""Build the wheels and the image as deploy/docs/get-started/install.md describes, and check their contents."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

import pytest
from deploy import packages
from tests.engines.lab import Host, wait_until

from replication import __version__

TAG = "agent-consensus:contents"
RUN = f"docker run --rm --interactive --read-only --cap-drop ALL --network none {TAG}"

INSPECT = """
import importlib.metadata, importlib.util, json, os, pathlib

installed = list(pathlib.Path("/opt/acp").rglob("*"))
sources = [*pathlib.Path("/opt/acp/lib").rglob("*.py"), pathlib.Path(json.__file__)]
print(json.dumps({
    "packages": {package.name: package.version for package in importlib.metadata.distributions()},
    "uncompiled": [str(file) for file in sources if not os.path.exists(importlib.util.cache_from_source(file))],
    "writable": [str(path) for path in installed if path.stat().st_uid or path.stat().st_mode & 0o22],
    "user": os.getuid(),
}))
"""


@pytest.fixture(scope="module")
def built(docker: Host, checkout: str) -> Iterator[None]:
    """The image from `make image`, built from a clone that only its owner can read and that contains a key."""
    docker.write(f"{checkout}/src/replication/stray.key", "secret")
    docker.run(f"chmod -R go= .; make image IMAGE={TAG}", cwd=checkout, timeout=900)
    yield
    docker.run(f"docker rmi {TAG}")


@pytest.mark.usefixtures("built")
def test_image_runs_the_given_command_and_has_labels(docker: Host) -> None:
    assert __version__ in docker.output(f"{RUN} acp --version")
    docker.run(f"{RUN} test -x /opt/acp/executors/kubernetes.py")
    [details] = json.loads(docker.output(f"docker image inspect {TAG}"))
    assert details["Config"]["Labels"]["org.opencontainers.image.version"] == __version__


@pytest.mark.usefixtures("built")
def test_image_has_only_locked_packages_with_bytecode_and_no_writable_code(docker: Host) -> None:
    contents = json.loads(docker.run(f"{RUN} python -", stdin=INSPECT).stdout)
    installed = {(re.sub("[_.]", "-", name.lower()), version) for name, version in contents["packages"].items()}
    lock = packages.locked("runtime")
    assert installed - set(re.findall(r"^(\S+)==(\S+)", lock, re.MULTILINE)) == {("agent-consensus", __version__)}
    assert "apprise" in contents["packages"]
    assert (contents["uncompiled"], contents["writable"], contents["user"]) == ([], [], 10001)
    assert docker.output(f"{RUN} find /opt/acp -name stray.key") == ""


@pytest.mark.usefixtures("built")
def test_image_health_check_passes_while_port_9101_is_live(docker: Host) -> None:
    assert not docker.succeeds(f"{RUN} acp-probe 9101 /livez")
    server = "sh -ec 'touch livez; exec python -m http.server 9101'"
    container = docker.output(f"docker run --detach --network none --health-interval 1s {TAG} {server}")
    try:
        status = f"docker inspect --format '{{{{.State.Health.Status}}}}' {container}"
        wait_until(lambda: docker.output(status) == "healthy", "the container is healthy")
    finally:
        docker.run(f"docker rm --force {container}")


@pytest.mark.usefixtures("built")
def test_image_after_source_change_differs_only_in_last_layer(docker: Host, checkout: str) -> None:
    docker.run(f"echo >> src/replication/errors.py; make image IMAGE={TAG}-edited", cwd=checkout, timeout=900)
    before, after = json.loads(docker.output(f"docker image inspect {TAG} {TAG}-edited"))
    docker.run(f"docker rmi {TAG}-edited")
    assert before["RootFS"]["Layers"][:-1] == after["RootFS"]["Layers"][:-1]
    assert before["RootFS"]["Layers"][-1] != after["RootFS"]["Layers"][-1]


def test_wheel_installs_with_the_runtime_lock_alone(docker: Host, checkout: str) -> None:
    script = f"""
        make wheel
        python3 -m venv ../installed
        . ../installed/bin/activate
        pip install --quiet --no-compile --require-hashes -r dist/runtime.lock
        pip install --quiet --no-compile --no-deps dist/agent_consensus-{__version__}-py3-none-any.whl
        pip check
        acp --version
    """
    assert __version__ in docker.run(script, cwd=checkout, timeout=600).stdout.splitlines()[-1]
