"""Run the dashboard's queries and the alerting rules in a real Prometheus that scrapes a real cluster."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.error import URLError
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest
import yaml
from tests.support import environment
from tests.support.admin.chart import CHART
from tests.support.real_cluster import Cluster, provisioned_cluster, until

from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.enrollment.provision import configure
from replication.errors import PermitDeniedError, PermitPendingError
from replication.node.setup.config import MonitoringSettings
from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = pytest.mark.slow

MONITORING = Path(__file__).parents[3] / "deploy" / "monitoring"
PANELS = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
VARIABLES = {"$cluster": "test", "$__rate_interval": "5m", "$__range": "5m"}

POLICY = """\
user = "trusted"
system = "trusted"
history = "complete"
[tools.look]
reads = true

[tools.wire]
review = true

[tools.drop]
deny = true

[[proposal]]
when = "true"
vote = "approve"
reason = "test"
"""


class Prometheus(NamedTuple):
    address: str

    def get(self, path: str, **parameters: str) -> Any:
        with urlopen(f"http://{self.address}/api/v1/{path}?{urlencode(parameters)}", timeout=30) as response:
            return json.load(response)["data"]

    def query(self, expression: str) -> dict[str, float]:
        """Return the values of a dashboard expression, by the values of their labels."""
        for variable, value in VARIABLES.items():
            expression = expression.replace(variable, value)
        samples = self.get("query", query=expression)["result"]
        return {" ".join(sample["metric"].values()): float(sample["value"][1]) for sample in samples}

    def panel(self, title: str) -> dict[str, float]:
        (panel,) = (panel for panel in PANELS if panel["title"] == title)
        return self.query(panel["targets"][0]["expr"])

    def has_scraped(self) -> bool:
        with suppress(URLError, ConnectionError):
            return self.query(
                'count(count_over_time(acp_permit_checks_fired_total{check="rule",value="deny"}[5m]))'
            ) == {"": 4}
        return False


def call_tools(cluster: Cluster) -> None:
    """Cause five allowed calls, two denied calls, one pending call and three holds."""
    cluster.start_gate()
    permits = cluster.permits()
    for number, tool in enumerate(["look"] * 5 + ["drop"] * 2 + ["wire"]):
        with suppress(PermitDeniedError, PermitPendingError):
            permits.permit(f"agent-{number}", tool, {}, messages=[{"role": "user", "content": "Go."}], wait=False)
    for target, action in ("a", "quarantine"), ("a", "restrict"), ("b", "restrict"):
        cluster.decide(target, action)


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Prometheus]:
    """Provide a Prometheus with the example configuration, which scraped four nodes before and after `call_tools`."""
    program = environment.program("prometheus")
    directory = tmp_path_factory.mktemp("prometheus")
    (directory / "policy.toml").write_text(POLICY)
    policy = PolicySettings(PolicyKind.FILE, str(directory / "policy.toml"))
    with provisioned_cluster(directory / "c", start=False, policy=policy) as cluster:
        address, *targets = (f"127.0.0.1:{port}" for port in pick_free_ports(5))
        for node, target in zip(cluster.ids, targets, strict=True):
            configure(cluster.node_dir(node), monitoring=MonitoringSettings(target))
        cluster.start()
        config = yaml.safe_load((MONITORING / "prometheus.yaml").read_text())
        config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        config["rule_files"] = [str(CHART / "files/alerts.yaml")]
        config["scrape_configs"][0]["static_configs"] = [{"targets": targets, "labels": {"cluster": "test"}}]
        del config["scrape_configs"][1:]
        (directory / "prometheus.yaml").write_text(json.dumps(config))
        options = "--config.file=prometheus.yaml", "--storage.tsdb.path=data", f"--web.listen-address={address}"
        with (
            (directory / "log").open("wb") as log,
            subprocess.Popen([program, *options], cwd=directory, stderr=log) as process,
        ):
            try:
                server = Prometheus(address)
                until(server.has_scraped, "Prometheus has scraped every node")
                call_tools(cluster)
                until(lambda: server.query('sum(acp_agents_held{status="restricted"})') == {"": 4}, "holds are scraped")
                yield server
            finally:
                process.kill()


def test_dashboard_counts_each_agent_and_call_once(prometheus: Prometheus) -> None:
    for title in "Stopped agents", "Restricted agents", "Pending approvals":
        assert prometheus.panel(title) == {"": 1}, title
    # Prometheus extrapolates an increase by up to one scrape interval, which is much in so short a test.
    for title, count in {"Allowed calls": 5, "Denied calls": 2, "Calls sent to review": 1}.items():
        assert count <= prometheus.panel(title)[""] < 2 * count, title


def test_dashboard_shows_the_first_objection_of_each_check(prometheus: Prometheus) -> None:
    assert {"rule deny", "rule review"} <= set(prometheus.panel("Objections by check"))


def test_dashboard_lists_the_policy_of_each_voter(prometheus: Prometheus) -> None:
    assert len(prometheus.panel("Active policies")) == 4
    assert prometheus.panel("Voters with an inactive policy edit") == {"": 0}


def test_dashboard_queries_all_return_data(prometheus: Prometheus) -> None:
    expressions = [target["expr"] for panel in PANELS for target in panel.get("targets", ())]
    assert [expression for expression in expressions if not prometheus.query(expression)] == []


def test_alerts_about_agents_and_policies_evaluate_and_stay_silent(prometheus: Prometheus) -> None:
    (group,) = prometheus.get("rules")["groups"]
    assert {rule["health"] for rule in group["rules"]} == {"ok"}
    section = "#respond-to-alerts-about-agents-and-policies"
    alerts = [rule for rule in group["rules"] if rule["type"] == "alerting"]
    states = {rule["state"] for rule in alerts if rule["annotations"]["runbook"].endswith(section)}
    assert states == {"inactive"}
