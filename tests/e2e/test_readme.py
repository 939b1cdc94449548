"""What the README and the manual for developers have approvers type works as it stands there, from the first command to
the last.
"""

from __future__ import annotations

import html
import io
import json
import os
import pty
import re
import shlex
import subprocess
import sys
import termios
from contextlib import suppress
from pathlib import Path

import pytest
from rich.console import Console
from rich.terminal_theme import SVG_EXPORT_THEME
from rich.text import Text

pytestmark = pytest.mark.cluster

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"
FOR_AGENTS = ROOT / "deploy" / "agents.md"
PERMITS = ROOT / "deploy" / "permits.md"
PICTURE = ROOT / ".pictures" / "run.svg"
SHOWN = 8
WIDTH = 80
"""Incidents in the picture, and columns of the terminal."""

BEFORE = "```sh\nacp up --dir demo --detach\nacp gate agent-7 --dir demo  # exit code 0\n```\n"
"""The cluster that the manual for developers takes for granted."""

NOT_HERE = re.compile(r"make |\. \.venv")
"""What sets up the environment that the tests have already."""

RAISES = re.compile(r"# raises \w+: (.*)")
EXPECTED = re.compile(r"# exit code (\d+)")


def script(text: str) -> str:
    """All commands of a text in one shell, each with the exit code it should have, and the Python examples."""
    lines = ['expect() { [ $? = $1 ] || { echo "line $2"; exit 99; }; }']
    for language, example in re.findall(r"^```(sh|python)\n(.*?)^```$", text, re.M | re.S):
        if language == "python":
            named = re.match(r"# (\w+\.py)", example)  # it is to be saved, not run
            audience = f"cat > {named[1]}" if named else f"{sys.executable} -"
            lines.append(f"{audience} <<'END'\n{example}END")
            lines.append(f"expect {int(bool(RAISES.search(example)))} python")
            continue
        for line in example.splitlines():
            code = EXPECTED.search(line)
            if code:  # it becomes so within a moment
                line = f"until {line.partition('#')[0]}; [ $? = {code[1]} ]; do sleep 0.1; done"
            if not NOT_HERE.match(line):
                lines += [line, f"expect 0 {shlex.quote(line)}"]
    return "\n".join(lines)


@pytest.mark.parametrize(
    ("text", "printed"),
    [
        (README.read_text(encoding="utf-8"), "agent-7 is quarantined"),
        (BEFORE + FOR_AGENTS.read_text(encoding="utf-8") + PERMITS.read_text(encoding="utf-8"), "True"),
    ],
    ids=["README.md", "agents.md"],
)
def test_what_approvers_read_works_word_for_word(tmp_path: Path, text: str, printed: str) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ACP_")}
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    try:
        done = subprocess.run(
            ["bash", "-c", script(text)], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )
    finally:
        subprocess.run(
            ["acp", "down", "--dir", "demo"], cwd=tmp_path, env=environment, capture_output=True, check=False
        )
    assert done.returncode == 0, done.stdout + done.stderr
    assert printed in done.stdout
    assert all(re.search(f"Error: .*: {why}", done.stderr) for why in RAISES.findall(text))


def test_the_picture_of_a_run_is_of_this_program() -> None:
    """`make pictures` takes it anew. Otherwise each incident in it has to be one that the demonstration decides."""
    if os.environ.get("PICTURES") == "renew":
        PICTURE.write_text(drawn(on_a_terminal("demo", columns=WIDTH)), encoding="utf-8")
    shown = html.unescape(re.sub(r"<[^>]+>", "", PICTURE.read_text(encoding="utf-8"))).replace("\xa0", " ")
    known = {
        json.loads(line)["name"]
        for line in (ROOT / "src/replication/examples/incidents.jsonl").read_text().splitlines()
    }
    found = re.findall(r"prop-\d{4} +(.+?) {2,}", shown)
    assert len(found) == SHOWN
    assert all(any(name.startswith(begun) for name in known) for begun in found)


def on_a_terminal(*arguments: str, columns: int) -> str:
    """What `acp` leaves on the screen of a terminal."""
    ours, its = pty.openpty()
    termios.tcsetwinsize(its, (50, columns))
    command = [sys.executable, "-m", "replication.cli", *arguments]
    with subprocess.Popen(command, cwd=ROOT, stdin=its, stdout=its, stderr=its) as process:
        os.close(its)
        seen = b""
        with suppress(OSError):  # as Linux says that the last process has closed it
            while part := os.read(ours, 65536):
                seen += part
    os.close(ours)
    assert process.returncode == 0, seen.decode()
    return seen.decode().replace("\r\n", "\n").rpartition("\x1b[?25h")[2]


def drawn(screen: str) -> str:
    """The text as an SVG file that asks nobody for fonts, without most of its incidents."""
    lines = screen.strip().split("\n")
    rows = [number for number, line in enumerate(lines) if line.startswith("prop-")]
    lines[rows[SHOWN] : lines.index("", rows[-1])] = ["…"]
    terminal = Console(record=True, width=WIDTH, file=io.StringIO(), force_terminal=True)
    terminal.print(Text.from_ansi("\n".join(lines)))
    picture = terminal.export_svg(title="make run", theme=SVG_EXPORT_THEME, unique_id="run")
    return re.sub(r"@font-face \{.*?\}\n", "", picture, flags=re.DOTALL).replace("Fira Code", "ui-monospace")
