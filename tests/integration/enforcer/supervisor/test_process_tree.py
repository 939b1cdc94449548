"""The signals that suspend a tree of real processes. Tests of `acp supervise` cover the rest of the module."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the supervisor needs Linux")

KEEPER = """
import os, signal, subprocess, sys
from replication.enforcer.supervisor.process_tree import ProcessTree

script = "sh -c 'echo $$; read line'; echo collected; read line"
shell = subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
child = int(shell.stdout.readline())
signaled = []

def end_child_before_first_signal(event, arguments):
    if event == "os.kill" and arguments[1] == signal.SIGSTOP:
        if not signaled:
            shell.stdin.write(b"\\n")
            shell.stdout.readline()
        signaled.append(arguments[0])

sys.addaudithook(end_child_before_first_signal)
ProcessTree(None).suspend()
shell.kill()
shell.wait()
print(shell.pid in signaled, child in signaled)
"""
"""A keeper whose grandchild exits during the suspension. It prints whether it has signaled the shell, and that PID."""


def test_suspension_whose_process_exits_meanwhile_does_not_signal_the_free_pid() -> None:
    """A program can prolong the suspension's wait until a process outside the tree has that PID."""
    assert subprocess.check_output([sys.executable, "-c", KEEPER], text=True) == "True False\n"
