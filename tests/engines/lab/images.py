"""The Docker daemon and the registry on the workstation, and the images that they hold."""

from __future__ import annotations

import hashlib
import json
import secrets
import shlex
import subprocess
import tomllib
from typing import Final

from tests.engines.lab.cache import PYTHON_VERSION, REQUIREMENTS, Cache
from tests.engines.lab.commands import ROOT, wait_until
from tests.engines.lab.hosts import WHEELS_HOST, WHEELS_URL, Host

VERSION: Final = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]
IMAGE: Final = f"agent-consensus:{VERSION}"
REGISTRY_HOST: Final = "registry.lab"
REGISTRY: Final = f"{REGISTRY_HOST}:5000"
BUILD_SECONDS: Final = 900

REGISTRY_CONFIG: Final = {
    "version": "0.1",
    "log": {"level": "warn"},
    "storage": {"filesystem": {"rootdirectory": "/var/lib/registry"}},
    "http": {"addr": ":5000"},
}

SITE_PACKAGES: Final = f"/opt/acp/lib/python{PYTHON_VERSION}/site-packages"
SOURCE_LAYER: Final = f"""
FROM {{base}}
USER 0
RUN cd {SITE_PACKAGES} && rm -r agent_consensus replication
COPY src/agent_consensus {SITE_PACKAGES}/agent_consensus
COPY src/replication {SITE_PACKAGES}/replication
RUN python -m compileall -q {SITE_PACKAGES}/agent_consensus {SITE_PACKAGES}/replication
USER {{user}}
"""
"""The Dockerfile that replaces only the project's packages in an image."""


def start_docker(workstation: Host, cache: Cache) -> None:
    """Start Docker and the registry, and import the stand-in for the Dockerfile's base image."""
    workstation.write("/etc/docker/daemon.json", json.dumps({"insecure-registries": [REGISTRY]}))
    workstation.write("/etc/registry.json", json.dumps(REGISTRY_CONFIG))
    workstation.start_daemon("docker", "dockerd")
    workstation.start_daemon("registry", "docker-registry serve /etc/registry.json")
    wait_until(lambda: workstation.run(f"docker info; curl -fsS http://{REGISTRY}/v2/"), "Docker has started")
    variables = f"PIP_NO_INDEX=1 PIP_FIND_LINKS={WHEELS_URL} PIP_TRUSTED_HOST={WHEELS_HOST}"
    change = f"--change=ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin LANG=C.UTF-8 {variables}"
    importer = workstation.command_line("docker", "import", change, "-", f"python:{PYTHON_VERSION}-slim")
    with subprocess.Popen(["tar", "-c", "-C", cache.base, "."], stdout=subprocess.PIPE) as archive:
        subprocess.run(importer, stdin=archive.stdout, stdout=subprocess.DEVNULL, check=True)


def build(workstation: Host, tag: str) -> None:
    """Build the project's image from the working tree.

    The first build in a lab uses the unmodified Dockerfile. While only `src/` changes, later builds add the current
    source as one small layer, which is much faster to build and to load.
    """
    base = f"agent-consensus-base:{_inputs_digest()}"
    source = workstation.copy_source(f"/tmp/build-{secrets.token_hex(4)}")
    if workstation.succeeds(f"docker image inspect {base}"):
        user = workstation.output(f"docker image inspect --format '{{{{.Config.User}}}}' {base}")
        workstation.write(f"{source}/Dockerfile", SOURCE_LAYER.format(base=base, user=user))
        options = ""
    else:
        options = f"--file deploy/container/Dockerfile --tag {base}"
    workstation.run(f"docker build {options} --tag {shlex.quote(tag)} .", cwd=source, timeout=BUILD_SECONDS)
    workstation.run(f"rm -r {source}")


def _inputs_digest() -> str:
    """Return a digest of the image's inputs other than `src/`."""
    directories = [ROOT / "deploy" / "container", ROOT / "deploy" / "examples" / "executors"]
    files = [path for directory in directories for path in sorted(directory.iterdir()) if path.is_file()]
    contents = [path.read_bytes() for path in (*files, ROOT / ".dockerignore", ROOT / "pyproject.toml")]
    return hashlib.sha256(b"\0".join([*contents, REQUIREMENTS.encode()])).hexdigest()[:12]
