"""Static checks of the Dockerfile and the Compose file. tests/engines runs them."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from http import HTTPStatus
from pathlib import Path
from typing import Any

import pytest
import yaml
from starlette.requests import Request
from starlette.responses import Response
from tests.support.policy.policy_servers import scripted_server

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
DOCKERFILE = (DEPLOY / "container" / "Dockerfile").read_text()


@pytest.fixture(scope="module")
def services() -> dict[str, dict[str, Any]]:
    return dict(yaml.safe_load((DEPLOY / "compose" / "compose.yaml").read_text())["services"])


def test_dockerfile_installs_only_hashed_or_local_packages_and_runs_as_non_root() -> None:
    steps = re.sub(r"\\\n\s*", "", DOCKERFILE).splitlines()
    installs = [
        command for step in steps for command in step.split("&&") if re.search(r"/pip .*(install|wheel)", command)
    ]
    assert installs
    assert all("--require-hashes" in command or "--no-index" in command for command in installs)
    assert [step for step in steps if step.startswith(("USER ", "ENTRYPOINT "))] == ["USER 10001:10001"]


@pytest.mark.parametrize("directory", PYPROJECT["tool"]["hatch"]["build"]["only-include"])
def test_image_and_systemd_installer_build_from_every_directory_of_the_wheel(directory: str) -> None:
    """The build backend skips a missing directory without an error."""
    assert f"!{directory}" in (ROOT / ".dockerignore").read_text().splitlines()
    assert f"COPY {directory} {directory}" in DOCKERFILE.splitlines()
    assert f'"$SOURCE/{directory}"' in (DEPLOY / "systemd" / "install.sh").read_text()


def test_image_label_and_compose_tag_match_project_version(services: dict[str, dict[str, Any]]) -> None:
    version = PROJECT["version"]
    assert f'org.opencontainers.image.version="{version}"' in DOCKERFILE
    assert {service["image"] for service in services.values()} == {f"${{ACP_IMAGE:-agent-consensus:{version}}}"}


def test_probe_succeeds_only_for_status_200_or_open_port() -> None:
    async def respond(request: Request) -> Response:
        return Response(status_code=HTTPStatus.OK if request.url.path == "/livez" else HTTPStatus.SERVICE_UNAVAILABLE)

    def probe(*arguments: str) -> int:
        command = [sys.executable, "-IS", str(DEPLOY / "container" / "acp-probe"), *arguments]
        return subprocess.run(command, capture_output=True, check=False).returncode

    with scripted_server(respond) as server:
        port = str(server.port)
        assert [probe(port, "/livez"), probe(port, "/readyz"), probe(port)] == [0, 1, 0]
    assert probe(port) == 1


def test_compose_services_are_hardened_and_open_only_tls_ports(services: dict[str, dict[str, Any]]) -> None:
    for name, service in services.items():
        assert service["read_only"] is True
        assert service["cap_drop"] == ["ALL"]
        assert service["security_opt"] == ["no-new-privileges:true"]
        assert set(re.findall(r"0\.0\.0\.0\W+(\d+)", str(service))) <= {"7001", "7443", "8443"}
        assert "--trust-issuer" not in str(service)
        assert name == "setup" or not {"user", "cap_add"} & set(service)
    assert services["setup"]["network_mode"] == services["settings"]["network_mode"] == "none"
    assert [name for name, service in services.items() if "env_file" in service] == ["settings"]


def test_trial_publishes_only_on_loopback_and_shares_no_keys() -> None:
    [file] = re.findall(r"(?m)^COMPOSE_FILE=(.+)", (DEPLOY.parent / ".env").read_text())
    trial = yaml.safe_load((DEPLOY.parent / file).read_text())["services"]
    assert set(trial) == {"issuer", "console", "node-1", "node-2", "node-3", "node-4"}
    for name, service in trial.items():
        assert all(port.startswith("127.0.0.1:") for port in service.get("ports", ()))
        assert not {"network_mode", "user", "cap_add"} & set(service)
        assert service["volumes"] == [f"{name}:/var/lib/acp", "tokens:/state" + ":ro" * (name != "issuer")]


def test_compose_services_share_no_keys_or_tokens(services: dict[str, dict[str, Any]]) -> None:
    readers = defaultdict[str, list[str]](list)
    for name, service in services.items():
        for volume, _, *options in (mount.split(":") for mount in service.get("volumes", ())):
            readers[volume].append(name)
            is_read_only = bool(options) and "ro" in options[0].split(",")
            assert is_read_only or name in (volume, "setup", "backup")
    assert readers.pop("./config") == ["setup", "node", "backup"]
    assert readers.pop("node") == ["node", "backup"]
    assert readers.pop("/var/backups/acp") == ["backup"]
    assert readers.pop("root-ca") == ["setup"]
    assert readers.pop("issuer") == ["setup", "issuer"]
    for volume, names in readers.items():
        owner = volume.removeprefix("./secrets/").removesuffix("-token")
        assert names == (["setup", owner] if volume.endswith("-token") else [owner])
