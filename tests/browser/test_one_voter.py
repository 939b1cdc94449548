"""What the console and the commands say about a cluster of one voter with one approver."""

from __future__ import annotations

from pathlib import Path

from playwright.sync_api import expect
from tests.browser.checks import page_problems
from tests.browser.conftest import OpenPage
from tests.support.dev_cluster import dev_cluster
from tests.support.protocol.approvers import Phone

from replication.admin.local.dev_directory import CLUSTER_NAME
from replication.cli.common.main import main


def test_one_voter_is_healthy_and_warns_before_it_loses_its_approver(
    tmp_path: Path, open_page: OpenPage, axe_source: str
) -> None:
    (tmp_path / "rules.toml").write_text('approval.groups.team = ["@anna"]')
    (tmp_path / "policy.toml").write_text('approvers = { group = "team", count = 1 }')
    files = "--rules", str(tmp_path / "rules.toml"), "--policy", str(tmp_path / "policy.toml")
    assert main(["init", str(tmp_path / ".acp"), "--nodes", "1", "--name", CLUSTER_NAME, *files]) == 0
    with dev_cluster(tmp_path, "--dir", ".acp") as dev:
        with dev.client() as client:
            enrollment = client.propose("governance", "anna", Phone(client.status().cluster_id, "anna").enrollment)
            client.vote(enrollment.id, "approve", node="node-1")
        for command in "status", "doctor":
            result = dev.acp(command, "--dir", ".acp")
            assert (result.returncode, "tolerates no fault" in result.stdout) == (0, True), result.stdout
        page = open_page(signed_in=False)
        page.goto(dev.new_link())
        page.wait_for_url(f"{dev.url}/")
        page.goto(f"{dev.url}/cluster")
        for text in "Healthy", "Tolerates no fault", "No problems found", "count = 1":
            expect(page.locator("#cluster")).to_contain_text(text)
        assert page_problems(page, axe_source) == []
        page.goto(f"{dev.url}/proposals/{dev.acp('admin', 'approvers', 'remove', 'anna', '--dir=.acp').stdout.strip()}")
        expect(page.locator("#subject").get_by_role("note")).to_contain_text("group team cannot approve")
        assert page_problems(page, axe_source) == []
