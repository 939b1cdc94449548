"""Build the image and a whole release as deploy/docs/install.md describes, and check their contents."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from deploy import packages
from tests.docs.pages import DOCS, code_blocks
from tests.engines.lab import IMAGE, Host, wait_until
from tests.engines.lab.hosts import source_archive

from replication import __version__

TAG = "agent-consensus:contents"
RELEASE_TAG = "agent-consensus:release"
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


def shell(script: str, cwd: Path) -> str:
    """Run a script on this machine, with the programs that `make release` installed beside `cwd`."""
    environment = os.environ | {"PATH": f"{cwd.parent}/.venv-release/programs/bin:{os.environ['PATH']}"}
    return subprocess.check_output(["bash", "-ec", script], cwd=cwd, env=environment, text=True).strip()


def components(sbom: Path) -> set[str]:
    """Return the package URLs in an SBOM, without their qualifiers."""
    return {item["purl"].partition("?")[0] for item in json.loads(sbom.read_bytes())["components"] if "purl" in item}


@pytest.fixture(scope="module")
def dist(docker: Host, checkout: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The output of `make release`. It runs on this machine, which reaches the registries, with the lab's Docker."""
    clone, programs = tmp_path_factory.mktemp("clone"), tmp_path_factory.mktemp("programs")
    subprocess.run(["tar", "-x", "-C", clone], input=source_archive(), check=True)
    (clone / "deploy/helm/agent-consensus/stray.key").write_text("secret")
    # The image gets another name, so that it does not replace the image of the other tests.
    command = shlex.join(docker.command_line("docker", cwd=checkout))
    (programs / "docker").write_text(f'#!/bin/bash\nexec {command} "${{@/{IMAGE}/{RELEASE_TAG}}}"')
    (programs / "docker").chmod(0o755)
    script = f"""
        git init; git add .; git -c user.name=Test -c user.email=test@example.com commit --message Release
        git tag v{__version__}; git checkout --detach
        mkdir dist; touch dist/stale.whl
        PATH={programs}:$PATH RELEASE_FLAGS='--tag v{__version__}' make release ENVIRONMENTS=.
    """
    shell(script, clone)
    return clone / "dist"


def test_release_checksums_and_provenance_cover_every_file_and_name_the_commit(dist: Path) -> None:
    listed = {name: digest for digest, name in map(str.split, (dist / "SHA256SUMS").read_text().splitlines())}
    assert {*listed, "SHA256SUMS"} == {file.name for file in dist.iterdir()} - {"stale.whl"}
    statement = json.loads((dist / "provenance.json").read_bytes())
    del listed["provenance.json"]
    assert {item["name"]: item["digest"]["sha256"] for item in statement["subject"]} == listed
    [source] = statement["predicate"]["buildDefinition"]["resolvedDependencies"]
    assert source["digest"]["gitCommit"] == shell("git rev-parse HEAD", dist)


def test_release_verification_passes_until_a_file_changes(dist: Path, tmp_path: Path) -> None:
    [verify] = (code for _, code in code_blocks(DOCS / "install.md") if "SHA256SUMS" in code)
    shell(verify, dist)
    for name in ("SHA256SUMS", "runtime.lock"):
        shutil.copy(dist / name, tmp_path)
    assert shell(verify, tmp_path) == "runtime.lock: OK"
    with pytest.raises(subprocess.CalledProcessError):
        shell(f"echo >> runtime.lock; {verify}", tmp_path)


def test_release_packages_install_and_run(dist: Path, tmp_path: Path) -> None:
    script = f"""
        cd {tmp_path}
        {sys.executable} -m venv installed
        installed/bin/pip install --quiet --no-compile --require-hashes -r {dist}/runtime.lock
        installed/bin/pip install --quiet --no-compile --no-index {dist}/agent_consensus{{,_harness}}-*.whl
        installed/bin/acp-harness list
        installed/bin/acp --version | grep -F {__version__}
        installed/bin/pip uninstall --yes agent-consensus agent-consensus-harness
        installed/bin/pip install --quiet --no-index {dist}/agent_consensus_client-*.whl
        installed/bin/python -c 'from agent_consensus import PermitClient'

        npm install --offline --prefix . {dist}/agent-consensus-client-{__version__}.tgz
        node --input-type=module --eval 'import {{ PermitClient }} from "agent-consensus-client"'
    """
    shell(script, dist)


def test_release_chart_uses_the_image_and_has_no_ignored_file(dist: Path) -> None:
    chart = f"agent-consensus-{__version__}.tgz"
    assert IMAGE in shell(f"helm template acp {chart} --set mode=trial", dist)
    assert "stray.key" not in shell(f"tar --list --file {chart}", dist)


def test_release_sbom_lists_exactly_the_packages_and_their_locked_dependencies(dist: Path) -> None:
    locked = re.findall(r"^(\S+)==(\S+)", shell("cat *.lock", dist), re.MULTILINE)
    wheels = [(f"agent-consensus{suffix}", __version__) for suffix in ("", "-client", "-harness")]
    python = {f"pkg:pypi/{name}@{version}" for name, version in locked + wheels}
    assert components(dist / "packages.cdx.json") == {*python, f"pkg:npm/agent-consensus-client@{__version__}"}


def test_release_image_loads_and_its_sbom_lists_what_is_installed(dist: Path, docker: Host) -> None:
    archive = dist / f"agent-consensus-image-{__version__}.tar"
    docker.run(f"docker rmi {RELEASE_TAG}; docker load", stdin=archive.read_bytes(), timeout=600)
    run = RUN.replace(TAG, RELEASE_TAG)
    installed = json.loads(docker.run(f"{run} python -", stdin=INSPECT).stdout)["packages"]
    listed = components(dist / "image.cdx.json")
    assert installed["agent-consensus"] == __version__
    assert {f"pkg:pypi/{re.sub('[_.]', '-', name.lower())}@{version}" for name, version in installed.items()} <= listed
    debian = docker.output(f"{run} dpkg-query --show").splitlines()
    assert sum(url.startswith("pkg:deb/") for url in listed) == len(debian)
