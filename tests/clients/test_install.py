"""The documented installations, with real pip and the current releases of agent frameworks."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.docs.pages import DOCS, code_blocks
from tests.support.demo import follow_next_steps
from tests.support.dev_cluster import WAIT_SECONDS, DevCluster, until
from tests.support.enforcer.nginx import running
from tests.support.environment import program

ROOT = Path(__file__).parents[2]

FRAMEWORKS = (
    "agent-framework-core",
    "autogen-agentchat",
    "browser-use",
    "crewai",
    "google-adk",
    "llama-index",
    "semantic-kernel",
    "smolagents",
    "strands-agents",
)

pytestmark = pytest.mark.timeout(1200)


def run(*command: str | Path, stdin: str = "") -> str:
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def new_environment(directory: Path, source: Path) -> Path:
    """Install a project in a new virtual environment, and return the directory of its programs."""
    run(sys.executable, "-m", "venv", directory)
    run(directory / "bin/pip", "install", source)
    return directory / "bin"


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a copy of the sources, because pip builds in place."""
    copy = tmp_path_factory.mktemp("clone")
    shutil.copytree(ROOT / "src", copy / "src", ignore=shutil.ignore_patterns("node_modules", "*.egg-info", "build"))
    (copy / "deploy").mkdir()
    for name in ("pyproject.toml", "README.md", "Makefile", "requirements.lock", ".gitignore", "deploy/packages.py"):
        shutil.copy(ROOT / name, copy / name)
    return copy


def test_install_page_followed_to_its_end_leaves_no_package_or_state(clone: Path, tmp_path: Path) -> None:
    # tests/engines/test_image.py runs the block that verifies a release, and test_dev.py there runs the container.
    page = code_blocks(DOCS / "install.md")
    blocks = [code for _, code in page if "SHA256SUMS" not in code and not code.startswith("docker ")]
    install, components, harness, client, tested_versions, upgrade, remove_state, remove_packages = blocks
    shutil.copytree(clone, tmp_path / "origin")
    script = f"""
        cd "$1/origin"
        commit() {{ git add --all; git -c user.name=Test -c user.email=test@example.com commit --message Change; }}
        git init; commit; git clone . ../clone
        touch src/replication/upgraded.py; commit; cd ../clone
        {install}
        {components}
        {harness}
        python -c 'import apprise'
        (python -m venv ../agent; source ../agent/bin/activate; {client} python -c 'import agent_consensus')
        (python -m venv ../locked; source ../locked/bin/activate; {tested_versions} pip check; ../locked/bin/acp -h)
        {upgrade}
        python -c 'import replication.upgraded'

        (unset XDG_STATE_HOME; export HOME="$1/home"; mkdir "$HOME"
        acp init "$1/cluster" --nodes 1
        test -d ~/.local/state/acp
        {remove_state})
        {remove_packages}
    """
    run("bash", "-e", "-c", script, "bash", tmp_path)
    assert [path for path in (tmp_path / "home").rglob("*") if path.is_file() or path.name == "acp"] == []
    for pattern in ("bin/acp*", "lib/*/*/replication", "lib/*/*/agent_consensus*", "lib/*/*/acp_harness"):
        assert list((tmp_path / "clone/.venv").glob(pattern)) == []


@pytest.mark.cluster
def test_make_run_in_a_new_clone_passes_and_its_next_steps_work(clone: Path) -> None:
    output = run("bash", "-c", 'cd "$1" && make run ENVIRONMENTS=. 2>&1', "bash", clone)
    assert "results are as expected" in output
    follow_next_steps(output, clone)
    assert sorted(path.name for path in clone.glob(".venv/bin/acp*")) == ["acp", "acp-harness"]


@pytest.mark.cluster
def test_uv_sync_in_a_new_clone_prepares_pytest_and_the_harness(tmp_path: Path) -> None:
    ignored = shutil.ignore_patterns(".*", "uv.lock", "node_modules", "*.egg-info", "build", "dist", "site")
    shutil.copytree(ROOT, tmp_path / "clone", ignore=ignored)
    uv = (os.environ.get("UV") or program("uv"), "--directory", tmp_path / "clone", "--system-certs")
    run(*uv, "sync", "--python", sys.executable)
    assert "storage-tampered" in run(*uv, "run", "acp-harness", "list")
    assert " passed" in run(*uv, "run", "pytest")


@pytest.mark.cluster
def test_client_wheel_alone_protects_langgraph_agent_through_cluster_of_another_environment(
    clone: Path, tmp_path: Path
) -> None:
    cluster_programs = new_environment(tmp_path / "cluster", clone)
    run(cluster_programs / "python", "-I", "-c", "from agent_consensus import PermitClient")
    agent_programs = new_environment(tmp_path / "agent", clone / "src/agent_consensus")
    installed = {package["name"] for package in json.loads(run(agent_programs / "pip", "list", "--format=json"))}
    assert installed - {"pip", "setuptools"} == {"agent-consensus-client", "msgspec", "rfc8785"}
    run(agent_programs / "pip", "install", "langchain")

    project = tmp_path / "project"
    project.mkdir()

    def start(*command: str | Path) -> subprocess.Popen[str]:
        pipe = subprocess.PIPE
        return subprocess.Popen(command, cwd=project, stdin=pipe, stdout=pipe, text=True)

    with running(start(cluster_programs / "acp", "dev", "--json")) as process:
        dev = DevCluster(project, process)
        example = ROOT / "deploy/examples/agents/langgraph_agent.py"
        with running(start(agent_programs / "python", example)) as agent, dev.client() as client:
            (pending,) = until(lambda: list(client.list_proposals("open")))
            assert agent.poll() is None
            assert dev.decide(pending.id).approved
            assert "Sent Maria's address" in agent.communicate(timeout=WAIT_SECONDS)[0]


@pytest.fixture
def resolve() -> Callable[..., set[str]]:
    """Return a function that gives the versions that an installation of some requirements would have today."""
    uv = os.environ.get("UV") or program("uv")
    options = ("--quiet", "--no-config", "--python-version=3.12", "--no-annotate", "--no-header")
    return lambda *requirements: set(run(uv, "pip", "compile", *options, "-", stdin="\n".join(requirements)).split())


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_client_wheel_downgrades_no_framework(clone: Path, framework: str, resolve: Callable[..., set[str]]) -> None:
    [newest] = (pin for pin in resolve(framework) if pin.startswith(f"{framework}=="))
    assert newest in resolve(framework, f"agent-consensus-client @ {(clone / 'src/agent_consensus').as_uri()}")


@pytest.mark.parametrize("framework", ["langchain", "openai-agents", "pydantic-ai"])
def test_full_wheel_downgrades_neither_a_supported_framework_nor_its_dependencies(
    clone: Path, framework: str, resolve: Callable[..., set[str]]
) -> None:
    """`replication.testing` puts the full wheel into the application's environment."""
    alone = resolve(framework)
    assert alone
    assert alone - resolve(framework, f"agent-consensus @ {clone.as_uri()}") == set()
