"""Runs the commands of deploy/docs/guides/sandbox.md in the real sandbox."""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest
from tests.docs.pages import DOCS, code_blocks
from tests.docs.test_tutorials import matches
from tests.support.dev_cluster import until
from tests.support.enforcer.sandbox import Lab, Project
from tests.support.environment import program, require_programs
from tests.support.guides import Guide
from tests.support.namespaces import WAIT_SECONDS

from replication.admin.local.default_policy import SHIPPED_DIRECTORY

pytestmark = pytest.mark.cluster

PAGE = "guides/sandbox.md"
REPOSITORY = "git init -q -b main; git commit -qm one --allow-empty"


def policy_with(text: str) -> str:
    return next(code for language, code in code_blocks(DOCS / PAGE) if language == "toml" and text in code)


def test_guide_shows_the_output_of_its_first_run(project: Project) -> None:
    guide = Guide(PAGE, "2")
    (command,), (output,) = guide.commands, guide.outputs
    pattern = ".*".join(map(re.escape, output.split("...")))
    assert re.fullmatch(pattern, project.outside(f"exec 2>&1; {command}"), re.DOTALL)


def test_guide_connects_after_the_printed_command(lab: Lab, project: Project) -> None:
    guide = Guide(PAGE, "3", replace={"demo": project.agent})
    (command,), (output,) = guide.commands, guide.outputs
    lab.internet.host("example.com")
    with lab.machine.start("sh", "-c", f"exec {command}", cwd=project.path) as process:
        assert process.stderr is not None
        notice = next(line for line in process.stderr if matches(output, line))
        until(project.pending)
        project.outside(notice.partition("waits for:")[2])
        assert process.communicate(timeout=WAIT_SECONDS)[0] == "hello\n"


def test_guide_adds_directories_and_a_variable(project: Project) -> None:
    project.outside("mkdir demo")
    replace(project, path=project.path / "demo").outside(*Guide(PAGE, "4").commands)
    assert project.outside("cat output/task") == "summarize\n"


def test_guide_package_host_under_shipped_policy_waits_only_until_the_grant(lab: Lab, project: Project) -> None:
    (approve,) = Guide(PAGE, "Install packages").commands
    project.set_policy((SHIPPED_DIRECTORY / "claude.toml").read_text().replace('agents = ["claude"]', ""))
    registry = lab.internet.host("registry.example")
    download = ("curl", "-sS", "https://registry.example")
    with project.start(*download) as process:
        (review,) = until(project.pending)
        assert registry.accepted == 0
        project.outside(approve.replace("ID", review.id))
        assert process.communicate(timeout=WAIT_SECONDS)[0] == "hello\n"
    later = project.run(*download)
    assert later.stdout == "hello\n"
    assert "waits for" not in later.stderr


def test_guide_listed_mirror_at_private_address_needs_no_review(lab: Lab, project: Project) -> None:
    project.set_policy(policy_with("packages"))
    lab.internet.host("packages.example.com", address="10.0.0.8")
    assert project.run("curl", "-sS", "https://packages.example.com").stdout == "hello\n"


def test_guide_changes_the_project_only_with_the_merge(project: Project) -> None:
    guide = Guide(PAGE, "Use a separate clone")
    run, merge = guide.commands
    output = project.outside(f"{REPOSITORY}; exec 2>&1; {run}")
    assert all(matches(line, output) for line in (guide.outputs[0] + merge).splitlines()), output
    assert not (project.path / "greeting.txt").exists()
    assert project.outside(f"{merge} cat greeting.txt").endswith("\nHello\n")


def test_guide_ci_job_in_a_shallow_checkout_gives_a_patch(lab: Lab, project: Project) -> None:
    source = lab.project()
    source.outside(f"{REPOSITORY}; echo 'echo fixed > result' > agent; chmod +x agent; git add .; git commit -qm two")
    project.outside(f"git clone -q --depth 1 file://{source.path} .; git checkout -q --detach")
    (job,) = Guide(PAGE, "Run unattended").commands
    project.outside(f"export ACP_DIR={project.enforcer_directory()} TMPDIR={lab.project().path}; {job}")
    assert project.outside("git apply changes.patch; cat result") == "fixed\n"


def test_guide_psql_reaches_the_database_of_the_host(lab: Lab, project: Project) -> None:
    tools = Path(program("initdb", *Path("/usr/lib/postgresql").glob("*/bin"))).parent
    server = lab.project()
    project.set_policy(policy_with("5432"))
    server.outside(f"{tools}/initdb -N data; {tools}/pg_ctl -D data -l log -o '-k {server.path}' start")
    try:
        assert project.outside(*Guide(PAGE, "Reach", replace={"demo": project.agent}).commands) == "42\n"
    finally:
        server.outside(f"{tools}/pg_ctl -D data stop")


def test_guide_development_server_opens_in_a_browser(lab: Lab, project: Project) -> None:
    browser = program("chromium-headless-shell")
    (project.path / "index.html").write_text("<script>document.write(6 * 7)</script>")
    (command,) = Guide(PAGE, "Open a dev").commands
    with lab.machine.start("sh", "-c", f"exec {command}", cwd=project.path):
        until(lambda: lab.machine.run("curl", "http://localhost:8000").returncode == 0)
        assert "42" in lab.machine.output(browser, "--no-sandbox", "--dump-dom", "http://localhost:8000")


def test_guide_pushes_over_https(lab: Lab, project: Project) -> None:
    server = lab.project()
    server.outside("git init -q --bare team/app.git")

    def respond(method: str, target: str, body: bytes, headers: Mapping[str, str]) -> tuple[int, bytes]:
        if headers.get("Authorization") != f"Basic {base64.b64encode(b'git:token').decode()}":
            return 401, b""
        path, _, query = target.partition("?")
        env = {
            "GIT_PROJECT_ROOT": str(server.path),
            "GIT_HTTP_EXPORT_ALL": "1",
            "PATH_INFO": path,
            "REMOTE_USER": "git",
        }
        env |= {"REQUEST_METHOD": method, "QUERY_STRING": query, "CONTENT_TYPE": headers.get("Content-Type", "")}
        output = lab.machine.output("git", "http-backend", input=body.decode("latin-1"), encoding="latin-1", env=env)
        host.content_type = re.findall(r"Content-Type: (\S+)", output)[0]
        return 200, output.partition("\n\n")[2].encode("latin-1")

    host = lab.internet.host("git.example.com", respond)
    project.set_policy('hosts = ["git.example.com:443"]')
    push = Guide(PAGE, "Push", replace={"demo": project.agent}).commands[0]
    project.outside(f"{REPOSITORY}; export GIT_TOKEN=token; {push}")
    assert server.outside("git -C team/app.git rev-parse main") == project.outside("git rev-parse HEAD")


def test_guide_pushes_over_ssh(lab: Lab, project: Project) -> None:
    require_programs("ssh", "nc.openbsd")
    sshd = program("sshd", Path("/usr/sbin"))
    _, create_key, push = Guide(PAGE, "Push", replace={"demo": project.agent, "git@": "tester@"}).commands
    server = lab.project()
    server.outside("git init -q --bare ~/team/app.git; ssh-keygen -q -t ed25519 -N '' -f host")
    (server.path / "keys").write_text(project.outside(f"{REPOSITORY}; {create_key}"))
    (server.path / "config").write_text(
        f"HostKey {server.path}/host\nAuthorizedKeysFile {server.path}/keys\nStrictModes no"
    )
    project.set_policy('hosts = ["git.example.com:22"]')
    address = lab.internet.host("git.example.com", ports=()).address
    with lab.machine.socket(is_remote=True) as listener:
        listener.bind((address, 22))
        listener.listen()
        listener.settimeout(WAIT_SECONDS)
        with (
            lab.machine.start("sh", "-c", push, cwd=project.path) as client,
            listener.accept()[0] as connection,
            lab.machine.start(sshd, "-ief", server.path / "config", stdin=connection, stdout=connection),
        ):
            assert client.wait(WAIT_SECONDS) == 0, client.communicate()
    assert server.outside("git -C ~/team/app.git rev-parse main") == project.outside("git rev-parse HEAD")
