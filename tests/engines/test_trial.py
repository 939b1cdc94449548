"""Follow deploy/docs/get-started/docker.md in a fresh copy of the repository, on a Docker that lacks the image."""

from __future__ import annotations

import re

from tests.docs.pages import DOCS
from tests.engines.lab import Guide, Host
from tests.engines.lab.guide import missing_output

PAGE = DOCS / "get-started/docker.md"


def assert_console(docker: Host, checkout: str, logs: str, port: int) -> None:
    """Check that the link in the logs signs in, and that the trial publishes only the console's port, on loopback."""
    link = re.findall(r"http://\S+/enter\?link=\S+", logs)[0]
    assert docker.output(f"curl -fsSL --cookie /dev/null --write-out '\\n%{{http_code}}' '{link}'").endswith("\n200")
    published = docker.output("docker compose ps --format '{{.Ports}}' | grep -o '[^ ]*->'", cwd=checkout)
    assert published == f"127.0.0.1:{port}->"


def test_trial_decides_without_its_coordinator_and_verifies_every_chain(docker: Host, checkout: str) -> None:
    docker.run("docker image rm --force agent-consensus-trial")
    guide = Guide(PAGE, {"In the clone": [docker]}, cwd=checkout)
    try:
        started = guide.run("Start the cluster", timeout=900)
        assert_console(docker, checkout, started.output, 8080)

        output = guide.run("Propose and vote").output
        assert "coordinator node-1" in docker.output("docker compose exec node-2 acp status", cwd=checkout)
        output += guide.run("Kill the coordinator").output + guide.run("Verify every audit log").output
        assert missing_output(PAGE, output) == []

        docker.run("docker compose down; ACP_CONSOLE_PORT=8181 docker compose up --wait", cwd=checkout, timeout=300)
        assert_console(docker, checkout, docker.output("docker compose logs console", cwd=checkout), 8181)
        assert "release" in docker.output("docker compose exec node-1 acp proposal list", cwd=checkout)
    finally:
        print(docker.run("docker compose logs --tail 40", cwd=checkout, check=False).stdout)
        guide.run("Remove the cluster")
    assert guide.unused() == []
    assert docker.output("docker volume ls --quiet --filter name=agent-consensus-trial") == ""
