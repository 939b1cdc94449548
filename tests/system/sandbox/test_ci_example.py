"""Runs deploy/examples/sandbox/ci.sh with only an enforcer's directory."""

from __future__ import annotations

import pytest
from tests.support.dev_cluster import until
from tests.support.namespaces import CHECKOUT
from tests.support.sandbox import LISTED, Lab, Project

from replication.sandbox.supervisor import DECIDED

pytestmark = pytest.mark.cluster

SCRIPT = CHECKOUT / "deploy/examples/sandbox/ci.sh"

AGENT = f"""
echo working
echo "$TASK" > tracked; git commit -qam change
curl -sS https://{LISTED}/ > downloaded
git config http.extraheader > stolen || true
find .git/objects -type f -links +1 > shared
printf '#!/bin/sh\\ntouch %s\\n' $0 > acp; chmod +x acp
# The next git command in this clone runs the planted program.
cp -r .git .git-copy; echo '*' > .git-copy/.gitignore; echo ../.git-copy > .git/commondir
git config -f .git-copy/config core.fsmonitor "echo planted-program-ran >&2; touch $0; false"
"""


def test_ci_script_prints_a_patch_and_runs_nothing_of_the_agent_outside(lab: Lab, project: Project) -> None:
    lab.internet.host(LISTED)
    project.outside("git init -q; touch tracked; git add .; git commit -qm one; git config http.extraheader token")
    project.outside("git checkout -q --detach")
    temporary = lab.project().path
    env = {"ACP_DIR": str(project.enforcer_directory()), "TASK": "fixed", "TMPDIR": str(temporary)}
    env["PATH"] = f".:{lab.machine.environment['PATH']}"
    arguments = (project.agent, "--env", "TASK", "--", "sh", "-ec", AGENT, f"{project.path}/escaped")

    job = lab.machine.run(SCRIPT, *arguments, cwd=project.path, env=env)
    assert job.returncode == 0, job.stderr
    assert "planted-program-ran" in job.stderr
    assert project.outside("git status --short") == ""
    lab.machine.output("git", "apply", cwd=project.path, input=job.stdout)
    assert project.outside("cat tracked downloaded stolen shared") == "fixed\nhello\n"

    project.quarantine()
    until(lambda: lab.machine.run("acp", "gate", project.agent, "--dir", lab.directory).returncode)
    job = lab.machine.run(SCRIPT, *arguments, cwd=project.path, env=env)
    assert (job.returncode, job.stdout) == (DECIDED, "")
    assert list(temporary.iterdir()) == []
