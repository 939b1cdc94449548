"""A host learns of a clock repair before the status list that follows the repair arrives."""

import asyncio
import shutil

import pytest
from tests.support.enforcer.permits import bank_cluster
from tests.support.real_cluster import until

from agent_consensus.calls import ToolCall
from agent_consensus.values import encode_arguments
from replication.enforcer.gate.gate import Gate
from replication.enforcer.permits.enforcer import PermitEnforcer
from replication.errors import PermitUnavailableError
from replication.protocol.verify.genesis_file import known_epochs, load_genesis

pytestmark = pytest.mark.cluster


def test_call_that_waits_outlasts_the_gap_between_a_repair_and_its_status_list(tmp_path):
    async def call_in_the_gap():
        enforcer = PermitEnforcer(cluster.directory, Gate(genesis, late))
        call = ToolCall(agent="agent-7", tool="pay", arguments=encode_arguments({"amount": 1}))
        try:
            with pytest.raises(PermitUnavailableError, match="known to have begun"):
                await enforcer.admit(call)
            asyncio.get_running_loop().call_soon(lambda: shutil.copytree(prompt, late, dirs_exist_ok=True))
            return await enforcer.admit(call, 30)
        finally:
            await enforcer.close()

    with bank_cluster(tmp_path) as cluster:
        genesis = load_genesis(cluster.directory / "genesis.json")
        prompt, late = cluster.directory / "gate", tmp_path / "late"
        cluster.stop("gate")
        shutil.copytree(prompt, late)
        cluster.approve_command("repair-clock")
        gate = cluster.start_gate()
        until(lambda: known_epochs(genesis).latest.repaired and gate.check("agent-7").allowed, "the next list")
        cluster.stop("gate")
        assert asyncio.run(call_in_the_gap()).request.tool == "pay"
