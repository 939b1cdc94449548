"""Tests of `python -m replication.consensus` as a separate process."""

from __future__ import annotations

import json
import subprocess
import sys


def test_demo_run_as_module_writes_only_json_to_stdout() -> None:
    done = subprocess.run(
        [
            sys.executable,
            "-W",
            "error",
            "-m",
            "replication.consensus",
            "--voters",
            "7",
            "--byzantine",
            "--json",
        ],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert json.loads(done.stdout)["byzantine"] == ["monitor-6", "monitor-7"]
