"""No command writes through a link that another user can have planted."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from tests.docs.reference.cli import _commands
from tests.support.planted import plant, snapshot
from tests.support.real_cluster import Cluster

pytestmark = pytest.mark.cluster

FILES = (
    "acp permits --dir {cluster} --output",
    "acp eval {inputs}/runs.jsonl --policy {inputs}/policy.toml --html",
    "acp proposal list --dir {cluster} --format csv --output",
    "acp proposal certificate 1 --dir {cluster} --output",
    "acp policy draft {inputs}/runs.jsonl --agent agent --output",
    "acp audit export --dir {cluster} --output",
    "acp audit stream --dir {cluster} --output",
    "acp audit stream --dir {cluster} --cursor-file",
    "acp audit report --dir {cluster} --format csv --output",
    "acp node backup --node-dir {cluster}/node-1 --data-only",
    "acp service notify --dir {cluster} --config {inputs}/notify.toml --state",
    "acp-harness fuzz --executions 1 --resume",
)
"""The commands whose last argument is a file that they write."""

DIRECTORIES = (
    "acp init",
    "acp up --detach --dir",
    "acp dev --dir",
    "acp sidecar --dir {cluster} --listen unix:{inputs}/agent.sock --agent a --gate-dir",
    "acp join --token-file {inputs}/passphrase --dir",
    "acp service publish --dir {cluster}",
    "acp node restore {inputs}/backup --passphrase-file {inputs}/passphrase --node-dir",
    "acp admin recover {inputs}/backup --genesis {cluster}/genesis.json --output-dir",
    "acp admin approvers key alice --dir {cluster} --output-dir",
    "acp admin issuer create --name a --address localhost:7443 --voter a --ca-dir ca --issuer-dir issuer --token-dir",
    "acp admin issuer create --name a --address localhost:7443 --voter a --issuer-dir issuer --ca-dir",
    "acp admin issuer create --name a --address localhost:7443 --voter a --ca-dir ca --issuer-dir",
    "acp-harness demo --dir",
    "acp-harness run process-kills --output-dir",
)
"""The commands whose last argument is a directory that they fill."""

NOT_TRIED = {
    *("acp-harness run --report", "acp-harness run --junit", "acp-harness replay --output-dir"),
    *("acp-harness replay --report", "acp-harness replay --junit", "acp-harness report --report"),
    *("acp-harness report --junit", "acp-harness fuzz --output-dir", "acp node restore --output"),
    *("acp node restore --settings-dir", "acp service intake --state"),
}
"""The options that write only after a long run or a failure, or that need another installation."""


@pytest.fixture(scope="module")
def inputs(approving_cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("inputs")
    approving_cluster.decide()
    call = '{"id":"1","type":"function","function":{"name":"read","arguments":"{}"}}'
    contents = {
        "runs.jsonl": f'{{"messages":[{{"role":"user","content":""}},{{"role":"assistant","tool_calls":[{call}]}}]}}\n',
        "policy.toml": "",
        "notify.toml": 'urls = ["json://127.0.0.1:9"]\n',
        "passphrase": "a long enough passphrase",
    }
    for name, text in contents.items():
        (directory / name).touch(0o600)
        (directory / name).write_text(text)
    backup = "acp node backup {inputs}/backup --node-dir {cluster}/node-1 --passphrase-file {inputs}/passphrase"
    run(backup, directory, cluster=approving_cluster.directory, inputs=directory).check_returncode()
    return directory


def run(command: str, cwd: Path, **places: Path) -> subprocess.CompletedProcess[str]:
    program, *arguments = shlex.split(command.format(**places))
    module = {"acp": "replication.cli", "acp-harness": "acp_harness"}[program]
    arguments = [sys.executable, "-m", module, *arguments]
    return subprocess.run(arguments, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("is_last_step", [True, False], ids=["last-step", "middle-step"])
@pytest.mark.parametrize("command", [*FILES, *DIRECTORIES])
def test_output_behind_planted_link_is_refused(
    approving_cluster: Cluster, inputs: Path, tmp_path: Path, command: str, is_last_step: bool
) -> None:
    (private := tmp_path / "private").mkdir(0o711)
    link = plant(tmp_path / "service" / "link", private / "new" if is_last_step and command in FILES else private)
    before = snapshot(private)
    output = link if is_last_step else link / "new"
    done = run(f"{command} {output}", tmp_path, cluster=approving_cluster.directory, inputs=inputs)
    assert snapshot(private) == before
    assert done.returncode != 0
    assert re.search(f"{link.parent}.*another user", done.stderr), done.stderr


def test_every_option_that_names_an_output_is_listed() -> None:
    is_output = re.compile(r"--(output(-dir)?|html|report|junit|state|cursor-file|token-dir|settings-dir)").fullmatch
    options = {
        (name, option)
        for name, command in _commands().items()
        for parameter in command.params
        for option in filter(is_output, parameter.opts)
        if re.search("FILE|DIR", parameter.metavar or "")
    }
    untried = {
        f"{name} {option}"
        for name, option in options
        if not any(line.startswith(name) and line.endswith(option) for line in (*FILES, *DIRECTORIES))
    }
    assert untried == NOT_TRIED
