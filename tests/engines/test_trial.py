"""Follow deploy/docs/get-started/docker.md in a fresh copy of the repository, on a Docker that lacks the image."""

from __future__ import annotations

from tests.docs.pages import DOCS
from tests.engines.lab import Guide, Host
from tests.engines.lab.guide import missing_output

PAGE = DOCS / "get-started/docker.md"


def test_trial_decides_without_its_coordinator_and_verifies_every_chain(docker: Host, checkout: str) -> None:
    docker.run("docker image rm --force agent-consensus-trial")
    guide = Guide(PAGE, {"In the clone": [docker]}, cwd=checkout)
    try:
        started = guide.run("Start the cluster", timeout=900)
        link = started.find(r"http://\S+/enter\?link=\S+")
        sign_in = f"curl -fsSL --cookie /dev/null --write-out '\\n%{{http_code}}' '{link}'"
        assert docker.output(sign_in).endswith("\n200")
        published = docker.output("docker compose ps --format '{{.Ports}}' | grep -o '[^ ]*->'", cwd=checkout)
        assert published == "127.0.0.1:8080->"

        output = guide.run("Propose and vote").output
        assert "coordinator node-1" in docker.output("docker compose exec node-2 acp status", cwd=checkout)
        output += guide.run("Kill the coordinator").output + guide.run("Verify every audit log").output
        assert missing_output(PAGE, output) == []

        docker.run("docker compose down; docker compose up --wait", cwd=checkout, timeout=300)
        assert "release" in docker.output("docker compose exec node-1 acp proposal list", cwd=checkout)
    finally:
        print(docker.run("docker compose logs --tail 40", cwd=checkout, check=False).stdout)
        guide.run("Remove the cluster")
    assert guide.unused() == []
    assert docker.output("docker volume ls --quiet --filter name=agent-consensus-trial") == ""
