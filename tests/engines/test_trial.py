"""Follow the trial of operate/compose.md in a fresh copy of the repository, on a Docker that lacks the image."""

from __future__ import annotations

import re

from tests.docs.pages import DOCS
from tests.engines.lab import Guide, Host
from tests.engines.lab.guide import missing_output

PAGE = DOCS / "operate/compose.md"
TRIAL = "Try four voters on one machine"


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
        started = guide.run(TRIAL, blocks=[0], timeout=900)
        assert_console(docker, checkout, started.output, 8080)

        assert "prop-0001 is decided: approved." in guide.run(TRIAL, blocks=[1]).output
        assert "coordinator node-1" in docker.output("docker compose exec node-2 acp status", cwd=checkout)
        assert missing_output(PAGE, guide.run(TRIAL, blocks=[2]).output) == []
        verify = "docker compose up --wait node-1; docker compose exec node-2 acp audit verify"
        assert "4 of 4 copies of the audit log are valid" in guide.run_code("In the clone", verify).output

        docker.run("docker compose down; ACP_CONSOLE_PORT=8181 docker compose up --wait", cwd=checkout, timeout=300)
        assert_console(docker, checkout, docker.output("docker compose logs console", cwd=checkout), 8181)
        assert "release" in docker.output("docker compose exec node-1 acp proposal list", cwd=checkout)
    finally:
        print(docker.run("docker compose logs --tail 40", cwd=checkout, check=False).stdout)
        guide.run_code("In the clone", "docker compose down --volumes")
    assert TRIAL not in guide.unused()
    assert docker.output("docker volume ls --quiet --filter name=agent-consensus-trial") == ""
