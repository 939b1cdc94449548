"""The files, variables and system calls that a program gets from `acp run`, and hosts that cannot sandbox."""

from __future__ import annotations

import fcntl
import json
import os
import shlex
import socket
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.enforcer.sandbox import Lab, Project
from tests.support.environment import find_program

from replication.enforcer.sandbox.seccomp import ARCHITECTURES

SYSTEM_CALLS = """
import ctypes, errno, json, sys
libc = ctypes.CDLL(None, use_errno=True)
def attempt(arguments):
    return "ok" if libc.syscall(*map(ctypes.c_long, arguments)) >= 0 else errno.errorcode[ctypes.get_errno()]
print(json.dumps({name: attempt(arguments) for name, arguments in json.loads(sys.argv[1]).items()}))
"""


def output(project: Project, script: str, *options: str, **variables: str) -> list[str]:
    result = project.sh(script, options=options, env=variables)
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


def test_run_keeps_its_openings_until_reset(project: Project) -> None:
    docs, out = f"{project.path}-docs", f"{project.path}-out"
    project.outside(f"mkdir {docs} {out}; echo text > {docs}/file")
    script = f"cat {docs}/file; echo changed > {docs}/file; echo run >> {out}/log; echo token=$TOKEN$OTHER"
    options = "--read", docs, "--write", out, "--env", "TOKEN"
    assert output(project, script, *options, TOKEN="first", OTHER="other") == ["text", "token=first"]
    assert output(project, script, TOKEN="second") == ["text", "token=second"]
    assert output(project, script, "--reset", TOKEN="third") == ["token="]
    assert project.outside(f"cat {docs}/file {out}/log").split() == ["text", "run", "run"]


def test_opening_that_is_gone_is_forgotten_without_a_reset(project: Project) -> None:
    docs = f"{project.path}-docs"
    project.outside(f"mkdir {docs}; echo text > {docs}/file")
    assert output(project, f"cat {docs}/file | tee ~/kept", "--read", docs) == ["text"]
    project.outside(f"rm -r {docs}")
    assert output(project, "cat ~/kept") == ["text"]


def test_run_keeps_a_read_only_directory_in_its_place(project: Project) -> None:
    project.outside("mkdir -p a/b/raw; echo original > a/b/raw/file")
    script = "mv a/b moved; mv a moved; mkdir -p a/b/raw; echo planted > a/b/raw/file; echo new > a/b/file"
    output(project, script, "--read", "a/b/raw")
    assert project.outside("cat a/b/raw/file a/b/file").split() == ["original", "new"]
    project.outside("rm -r a")
    assert project.sh("mkdir -p a/b/raw").returncode != 0, "a missing directory must not lift its restriction"


def test_run_keeps_the_private_home_of_one_project_and_nothing_else(lab: Lab, project: Project) -> None:
    script = "for d in ~ /tmp /var/tmp /dev/shm; do cat $d/mark; echo $d > $d/mark; done"
    assert output(project, script) == []
    assert output(project, script) == ["/run/home"]
    assert output(lab.project(), script) == []
    assert not (lab.machine.home / "mark").exists()


def test_run_shares_no_state_between_agents_and_reset_deletes_only_its_own(project: Project) -> None:
    other = replace(project, agent=f"{project.agent}/other")
    script = "echo $TOKEN $(cat ~/login); echo login > ~/login"
    assert output(project, script, "--env", "TOKEN", TOKEN="token") == ["token"]
    assert output(other, script, TOKEN="token") == [""]
    output(other, "touch kept; ln -s $PWD ~/link; mkdir -p ~/a/b; chmod 0 ~/a ~")
    assert output(other, "ls -A ~ && ls", "--reset") == ["kept"]
    assert output(project, script, TOKEN="token") == ["token login"]


def test_reset_that_is_refused_keeps_the_home_directory(project: Project) -> None:
    with project.start("sh", "-c", "touch ~/login; echo ready; read line") as running:
        assert running.stdout is not None
        assert running.stdout.readline() == "ready\n"
        assert project.run("true", options=["--reset"]).returncode != 0
        running.communicate("\n")
    assert project.run("true", options=["--reset", "--read", "missing"]).returncode != 0
    assert output(project, "ls ~") == ["login"]


def test_run_with_a_refused_opening_starts_and_saves_nothing(lab: Lab, project: Project) -> None:
    assert project.run("touch", "started", options=["--write", str(lab.policies)]).returncode != 0
    assert output(project, "ls") == []


def test_run_gives_git_the_identity_and_python_its_environment(lab: Lab, project: Project) -> None:
    tools = f"{project.path}-tools"
    project.outside(f"""
        git init -q
        python -m venv --without-pip {tools}
        echo token > {tools}/pip.conf
        git config -f {tools}/work user.email ada@work.example
        git config -f {tools}/git user.name 'Ada "A\\B" Byron'
        git config -f {tools}/git user.email ada@home.example
        git config -f {tools}/git http.extraHeader token
        git config -f {tools}/git includeIf.gitdir:{project.path}/.path {tools}/work
    """)
    script = f"""
        git commit -q --allow-empty -m test; git log --format='%an %ae'
        git config http.extraHeader; cat {tools}/pip.conf; touch {tools}/bin/new && echo writable
        python -c 'import multiprocessing, ssl, sys; multiprocessing.Manager(); print(sys.prefix)'
    """
    path = f"{tools}/bin:{lab.machine.environment['PATH']}"
    lines = output(project, script, PATH=path, GIT_CONFIG_GLOBAL=f"{tools}/git")
    assert lines == ['Ada "A\\B" Byron ada@work.example', tools]


def test_run_filters_the_system_calls_that_namespaces_miss(project: Project) -> None:
    numbers = ARCHITECTURES[os.uname().machine]
    calls = {
        "tcp": ([numbers.socket, 2, 1, 0], "ok"),
        "vsock": ([numbers.socket, 40, 1, 0], "EAFNOSUPPORT"),
        "vsock with high bits": ([numbers.socket, 2 << 32 | 40, 1, 0], "EAFNOSUPPORT"),
        "vsock pair": ([numbers.socketpair, 40, 1, 0, 0], "EAFNOSUPPORT"),
        "lease": ([numbers.fcntl, -1, fcntl.F_SETLEASE, fcntl.F_WRLCK], "EPERM"),
        "linger is skipped": ([numbers.setsockopt, -1, socket.SOL_SOCKET, socket.SO_LINGER, 0, 0], "ok"),
        "other option": ([numbers.setsockopt, -1, socket.SOL_SOCKET, socket.SO_REUSEADDR, 0, 0], "EBADF"),
        "other level": ([numbers.setsockopt, -1, socket.IPPROTO_TCP, socket.SO_LINGER, 0, 0], "EBADF"),
        "splice": ([numbers.pipe_locking[0], -1, 0, -1, 0, 1, 0], "EINVAL"),
        "sendfile": ([numbers.pipe_locking[1], -1, -1, 0, 1], "EINVAL"),
        "userfaultfd": ([numbers.pipe_locking[2], 0], "EINVAL"),
        "io_uring": ([425, 1, 0], "ENOSYS"),
        "keyring": ([numbers.keyring[2], 0, -3, 0], "ENOSYS"),
        "typing with high bits": ([numbers.ioctl, 0, 1 << 32 | 0x5412, 0], "EPERM"),
    }
    script = shlex.join(["python", "-c", SYSTEM_CALLS, json.dumps({name: call for name, (call, _) in calls.items()})])
    expected = {name: result for name, (_, result) in calls.items()}
    assert json.loads(output(project, script)[0]) == expected
    assert json.loads(project.outside(script)) != expected


@pytest.mark.parametrize("leak", ["--share-net", "--ro-bind ~/.local ~/.local", "--bind {policies} {policies}"])
def test_run_in_a_leaking_sandbox_fails_the_self_test(lab: Lab, project: Project, leak: str) -> None:
    path = lab.machine.environment["PATH"]
    leak = leak.format(policies=lab.policies).replace("~", str(lab.machine.home))
    wrapper = project.path.with_name(f"{project.path.name}-tools") / "bwrap"
    wrapper.parent.mkdir()
    wrapper.write_text(f"""#!/bin/bash
        for word; do [ "$word" = --remount-ro ] && words+=({leak}); words+=("$word"); done
        exec {find_program("bwrap", *map(Path, path.split(":")))} "${{words[@]}}"
    """)
    wrapper.chmod(0o755)
    result = project.run("touch", "started", env={"PATH": f"{wrapper.parent}:{path}"})
    assert "self-test" in result.stderr
    assert not (project.path / "started").exists()


@pytest.mark.parametrize(
    ("fault", "fix"),
    [
        ("echo 0 > /proc/sys/user/max_user_namespaces", "sudo sysctl -w user.max_user_namespaces="),
        ("for f in $(type -aP bwrap); do mount --bind /dev/null $f; done", "sudo apt install bubblewrap"),
    ],
)
def test_run_on_a_host_that_cannot_sandbox_gives_the_fix(lab: Lab, project: Project, fault: str, fix: str) -> None:
    script = f'{fault}; exec setpriv --inh-caps=-all --ambient-caps=-all "$@"'
    host = "unshare", "--map-current-user", "--keep-caps", "--mount", "bash", "-ec", script, "bash"
    options = "--dir", str(project.enforcer_directory())  # The cluster's nodes do not run on this host.
    result = lab.machine.run(*host, *project.command("touch", "started", options=options), cwd=project.path)
    assert fix in result.stderr
    assert not (project.path / "started").exists()


def test_doctor_reports_that_this_host_can_sandbox(lab: Lab, project: Project) -> None:
    assert "acp run can sandbox" in lab.machine.run("acp", "doctor", cwd=project.path).stderr
