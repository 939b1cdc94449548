"""Run the suites of a test tier, continue after a failure, and end with one summary.

A suite is a make target. The directory .reports/TIER keeps each suite's output and the summary. For a failed suite, it
also gets pytest's report and the logs of the nodes. This program uses only the standard library, because it runs
before anything is installed.

A suite that reports NOT RUN or skips a test is INCOMPLETE. With CI=true it fails, unless .ci/not-run.toml excuses that.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import threading
import time
import tomllib
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

NOTABLE_LINE: Final = re.compile(
    r"^(?:=+ .* in [0-9.]+s.* =+|(?:FAILED|ERROR) tests/.*|SKIPPED .*|(?:NOT RUN|TIME|FAILED|COVERAGE): .*)$", re.M
)
"""The lines of a suite's output that the summary repeats, such as pytest's totals and the tests that failed."""

NOT_RUN: Final = re.compile(r"^(?:NOT RUN: |SKIPPED \[\d+\] .*?: (?:NOT RUN: )?)(.*?)(?: \(\d+ tests? in .*\))?$", re.M)
"""A line that says why something did not run. pytest writes the second form for a test that is merely skipped."""

EXCUSES: Final = Path(".ci/not-run.toml")

FAILED_RUN: Final = re.compile(r"^The files of this run remain in (.*)$", re.M)
"""The line with which tests/support/environment.py names the directory of a failed run."""

SELECTING: Final = re.compile(r"PYTEST_FLAGS|(FUZZ|SIMULATION)_\w+")
"""The environment variables that change which cases a suite runs."""

MAKE_VARIABLES: Final = os.environ.get("MAKEFLAGS", "").partition("-- ")[2]
"""The variables on make's command line. The suites inherit no option, because `-i` would hide their failures."""


class Lane(NamedTuple):
    """Suites that run one after another, and the amount by which they lower their CPU priority."""

    suites: list[str]
    niceness: int

    @classmethod
    def parse(cls, text: str) -> Lane:
        """Read the names of suites, after an optional `nice`."""
        words = text.split()
        return cls(words[1:], 19) if words[0] == "nice" else cls(words, 0)


def tested_state() -> str | None:
    """Return the commit and the settings that a suite would test now, or None if the files differ from every commit."""
    try:
        changes, commit = (
            subprocess.check_output(["git", *arguments], text=True, stderr=subprocess.DEVNULL).strip()
            for arguments in (["status", "--porcelain", "--untracked-files=normal"], ["rev-parse", "HEAD"])
        )
    except (OSError, subprocess.CalledProcessError):
        return None
    # A run with `PYTEST_FLAGS='-k name'` must not count for a complete one.
    exported = [f"{name}={value}" for name, value in sorted(os.environ.items()) if value and SELECTING.fullmatch(name)]
    settings = " ".join(filter(None, (MAKE_VARIABLES, *exported)))
    return None if changes else f"commit {commit}" + (f", with {settings}" if settings else "")


def unexcused(reasons: list[str]) -> list[str]:
    """Return those reasons for a NOT RUN that fail a suite. Outside CI none does, because machines differ."""
    if os.environ.get("CI") != "true":
        return []
    excuses = tomllib.loads(EXCUSES.read_text("utf-8"))
    return [reason for reason in dict.fromkeys(reasons) if not excuses.get(reason)]


class Tier:
    """One run of a tier.

    Attributes:
        results: The summary of each suite that has ended. Its first line has the outcome.
        failed: The suites that have failed.
    """

    def __init__(self, directory: Path, *, resume: bool) -> None:
        self.results: dict[str, str] = {}
        self.failed: set[str] = set()
        self.state = tested_state()
        self.is_interrupted = False
        self._directory = directory
        self._processes: list[subprocess.Popen[bytes]] = []
        if not resume:
            shutil.rmtree(directory, ignore_errors=True)
        (directory / "passed").mkdir(parents=True, exist_ok=True)

    def run_stage(self, lanes: list[Lane]) -> None:
        """Run the lanes at the same time. Only the first lane shows its output at once, so that lines do not mix."""
        threads = [threading.Thread(target=self._run_lane, args=(lane, lane is lanes[0])) for lane in lanes]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        for suite in (suite for lane in lanes[1:] for suite in lane.suites if suite in self.results):
            print(f"\n===== make {suite}\n{self._output(suite)}", end="", flush=True)

    def interrupt(self, number: int, _frame: object) -> None:
        """Start no further suite. A terminal sends SIGINT to the running suites itself, but SIGTERM reaches only us."""
        self.is_interrupted = True
        for process in self._processes if number == signal.SIGTERM else ():
            process.terminate()

    def _run_lane(self, lane: Lane, is_shown: bool) -> None:
        for suite in lane.suites:
            if self.state and self._record(suite).exists():
                self.results[suite] = self._record(suite).read_text("utf-8").replace("\n", ", in an earlier run\n", 1)
            elif not self.is_interrupted:
                self._run_suite(suite, lane.niceness, is_shown)

    def _record(self, suite: str) -> Path:
        """Return the file that has a suite's summary if the suite has passed on this commit with these settings."""
        return self._directory / "passed" / f"{suite}-{sha256(str(self.state).encode()).hexdigest()[:16]}"

    def _run_suite(self, suite: str, niceness: int, is_shown: bool) -> None:
        started = time.monotonic()
        code = self._make(suite, niceness, is_shown)
        if code and self.is_interrupted:
            return
        output = self._output(suite)
        not_run = NOT_RUN.findall(output)
        refused = unexcused(not_run)
        outcome = "FAILED" if code or refused else "INCOMPLETE" if not_run else "passed"
        lines = [f"{suite:<13} {outcome} in {time.monotonic() - started:.0f} s", *NOTABLE_LINE.findall(output)]
        lines += [f'FAILED: CI must run every check. Fix "{reason}", or excuse it in {EXCUSES}.' for reason in refused]
        self.results[suite] = "\n    ".join(lines) + "\n"
        if outcome == "FAILED":
            self.failed.add(suite)
        for directory in FAILED_RUN.findall(output):
            self._save_failed_run(suite, Path(directory))
        if tested_state() != self.state:
            self.state = None  # The files have changed meanwhile, so the results belong to no commit.
        if outcome == "passed" and self.state:
            self._record(suite).write_text(self.results[suite], "utf-8")

    def _make(self, suite: str, niceness: int, is_shown: bool) -> int:
        if is_shown:
            print(f"\n===== make {suite}", flush=True)
        log = self._directory / f"{suite}.log"
        # The output goes to a file, because a process that a failed test leaves behind would keep a pipe open.
        with log.open("wb") as writer, log.open("rb") as reader:
            command = [*["nice", f"-n{niceness}"] * bool(niceness), "make", suite]
            environment = os.environ | {"MAKEFLAGS": f"--no-print-directory -- {MAKE_VARIABLES}"}
            process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=writer, stderr=writer)
            self._processes.append(process)
            while True:
                code = process.poll()
                if is_shown:
                    sys.stdout.buffer.write(reader.read())
                    sys.stdout.buffer.flush()
                if code is not None:
                    return code
                time.sleep(0.1)

    def _output(self, suite: str) -> str:
        return (self._directory / f"{suite}.log").read_text("utf-8", errors="replace")

    def _save_failed_run(self, suite: str, directory: Path) -> None:
        """Save the report and the logs, but none of the keys and databases beside them."""
        with tarfile.open(self._directory / f"{suite}-{directory.name}.tar.gz", "w:gz") as archive:
            for file in (*directory.glob("report.xml"), *directory.rglob("*.log*")):
                if file.is_file() and os.access(file, os.R_OK):
                    archive.add(file, file.relative_to(directory))


def main() -> None:
    """Run the stages of the command line, and exit with 1 unless every suite has ended without a failure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--resume", action="store_true", help="Skip the suites that have passed on this commit.")
    parser.add_argument("tier", help="Name of the tier.")
    parser.add_argument("stages", nargs="+", help="Suites that run in order. In 'a b | c', c runs beside them.")
    arguments = parser.parse_args()
    stages = [[Lane.parse(lane) for lane in stage.split("|")] for stage in arguments.stages]
    suites = [suite for stage in stages for lane in stage for suite in lane.suites]
    directory = Path(".reports", arguments.tier)
    started = time.monotonic()

    tier = Tier(directory, resume=arguments.resume)
    signal.signal(signal.SIGINT, tier.interrupt)
    signal.signal(signal.SIGTERM, tier.interrupt)
    for stage in stages:
        tier.run_stage(stage)

    state = tier.state or "files that are not committed"
    summary = f"\n===== summary of `make {arguments.tier}` for {state} ({time.monotonic() - started:.0f} s)\n"
    summary += "".join(tier.results.get(suite, f"{suite:<13} INTERRUPTED\n") for suite in suites)
    summary += f"The output of each suite is in {directory}.\n"
    (directory / "summary.txt").write_text(summary, "utf-8")
    print(summary, end="")
    sys.exit(1 if tier.failed or len(tier.results) < len(suites) else 0)


if __name__ == "__main__":
    main()
