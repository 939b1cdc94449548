"""Follow the guide to admin clients, and try the other clients that it names: generated stubs and `connect`."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.docs.pages import code_blocks
from tests.docs.test_tutorials import ADMIN_CLIENT, follow_tutorial

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

STUBS = """
```sh
source ./rpc.sh
python deploy/examples/admin/release.py $(address node-1) $(address node-2) $(address node-3)
grpcurl -cacert demo/ca/ca.crt -cert demo/clients/operator.crt -key demo/clients/operator.key \
    -servername node-1.voter.acp -max-time 30 "$(address node-1)" describe replication.v1.VotingService.Propose
```

```text
release agent-7 DECISION_APPROVED
...
rpc Propose ( .replication.v1.ProposeRequest ) returns ( .replication.v1.ProposalInfo );
```
"""


def test_admin_client_guide_runs_and_prints_documented_output(tmp_path: Path) -> None:
    follow_tutorial(ADMIN_CLIENT, tmp_path)


def test_stub_example_releases_the_agent_and_reflection_describes_the_method(tmp_path: Path) -> None:
    setup, _ = ADMIN_CLIENT.read_text(encoding="utf-8").split("```sh\nsource ./rpc.sh\n")
    page = tmp_path / "stubs.md"
    page.write_text(setup + STUBS, encoding="utf-8")
    follow_tutorial(page, tmp_path)


def test_library_program_with_connect_runs_on_a_development_cluster(tmp_path: Path) -> None:
    *_, (_, program), (_, output) = code_blocks(ADMIN_CLIENT)
    in_process = 'ConsensusProtocol(["node-1", "node-2", "node-3", "node-4"])'
    assert in_process in program
    program = "import replication\n" + program.replace(in_process, 'replication.connect("demo")')
    page = tmp_path / "connect.md"
    page.write_text(f"```sh\nacp dev --dir demo\n```\n```python\n{program}```\n```text\n{output}```\n")
    follow_tutorial(page, tmp_path)
