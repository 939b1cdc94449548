"""Run the `sh` blocks of a guide as they are written, on the hosts that their titles name."""

from __future__ import annotations

import re
import secrets
import shlex
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent
from typing import Final, Self

from tests.docs.pages import DOCS, code_blocks, tokens
from tests.engines.lab.commands import Process, Result
from tests.engines.lab.hosts import Host

Values = Mapping[str, str | Mapping[str, str]]
"""Values by name. Each is the same for all hosts, or a mapping from the host's name to its value."""

FOREGROUND: Final = ", in the foreground"
"""The title suffix of a block whose command keeps running."""


@dataclass(frozen=True, slots=True)
class Block:
    """An `sh` block of a guide."""

    heading: str
    index: int
    """The position among the blocks of its heading."""
    title: str
    keeps_running: bool
    code: str


@dataclass(frozen=True, slots=True)
class Steps:
    """What a reader sees after running the blocks of one heading."""

    results: list[tuple[Host, Result]]
    """The result of each block on each host, in order."""

    @property
    def output(self) -> str:
        return "".join(result.stdout + result.stderr for _, result in self.results)

    def find_all(self, pattern: str) -> list[str]:
        """Return the first group, or else the whole text, of each match in the output."""
        return [match[1 if match.re.groups else 0] for match in re.finditer(pattern, self.output, re.MULTILINE)]

    def find(self, pattern: str) -> str:
        """Return the first result of `find_all`, such as a token that the reader copies to another host."""
        matches = self.find_all(pattern)
        if not matches:
            raise LookupError(f"{pattern!r} does not match this output:\n{self.output}")
        return matches[0]


def parse(page: Path) -> list[Block]:
    """Return the `sh` blocks of a page. A block without a title is an error, so that none is skipped by accident."""
    blocks: list[Block] = []
    page_tokens = tokens(page)
    heading = ""
    for position, token in enumerate(page_tokens):
        if token.type == "heading_open":
            heading = page_tokens[position + 1].content
        elif token.type == "fence" and token.info.partition(" ")[0] == "sh":
            match = re.fullmatch(f'sh title="(.+?)({FOREGROUND})?"', token.info)
            if match is None:
                raise ValueError(f"an sh block under {heading!r} in {page.name} needs a title that names its host")
            index = sum(block.heading == heading for block in blocks)
            blocks.append(Block(heading, index, match[1], bool(match[2]), token.content))
    return blocks


def missing_output(page: Path, output: str) -> list[str]:
    """Return the lines of a page's `text` blocks that the commands did not print. Cluster IDs may differ."""
    shown = "".join(code for language, code in code_blocks(page) if language == "text")
    return [line for line in re.sub(r"[0-9a-f]{64}", "", shown).splitlines() if line not in output]


_SEPARATORS: Final = ("\n", ";", "&&", "||")
_TOKEN: Final = re.compile(r"""#.*|&&|\|\||[\n;()|]|(?:'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^\s;()|'"\\])+""")


def count_commands(code: str) -> int:
    """Count the commands in a script. A pipeline, a loop or an assignment is one command, and `a && b` is two."""

    text = re.sub(r"(?ms)<<-?\s*['\"]?(\w+)['\"]?([^\n]*)\n.*?^\s*\1$", r"\2", code)  # Drop here-documents.
    count = depth = 0
    previous = "\n"
    for token in _TOKEN.findall(text.replace("\\\n", " ").replace("|\n", "|")):
        if not token.startswith("#"):
            count += not depth and previous in _SEPARATORS and token not in _SEPARATORS
            if token in ("(", ")") or previous in (*_SEPARATORS, "(", ")", "{", "|", "do", "then"):
                depth += (token in ("(", "{", "for", "while", "until", "if")) - (token in (")", "}", "done", "fi"))
            previous = token
    return count


class Guide:
    """A reader who follows a guide, with one terminal on each host.

    Args:
        page: The page, relative to deploy/docs.
        hosts: The hosts that each block title stands for.
        cwd: The directory in which each terminal opens.
        env: The variables with which each terminal opens.
        user: The reader's account on each host.
    """

    def __init__(
        self,
        page: str | Path,
        hosts: Mapping[str, Sequence[Host]],
        *,
        cwd: str = "/root",
        env: Values | None = None,
        user: str = "root",
    ) -> None:
        self.blocks = parse(DOCS / page)
        self.commands = 0
        """The number of commands so far. A command that ran on four hosts counts four times."""
        self.foreground: list[Process] = []
        """The processes of the blocks that keep running."""
        self._hosts = hosts
        self._cwd = cwd
        self._user = user
        self._env = env or {}
        self.used: set[Block] = set()
        self._terminal = f"/var/tmp/terminal-{secrets.token_hex(4)}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def run(
        self,
        heading: str,
        *,
        hosts: Mapping[str, Sequence[Host]] | None = None,
        replace: Values | None = None,
        env: Values | None = None,
        blocks: Sequence[int] | None = None,
        stdin: str | Mapping[str, str] = "",
        check: bool = True,
        timeout: float = 300,
    ) -> Steps:
        """Run the blocks of a heading in order. Each block runs on all of its hosts at the same time.

        Args:
            heading: The heading's text.
            hosts: Other hosts for some titles.
            replace: The placeholders that the reader replaces. Each must occur in one of the blocks.
            env: The variables that the reader sets first.
            blocks: The positions of the blocks to run. By default, all blocks run.
            stdin: The text that the reader types in response to each block's prompts, or that text by host.
            check: Whether a failed command raises `CommandError`.
            timeout: The time limit of each block, in seconds.
        """
        selected = self._select(heading, blocks)
        for placeholder in replace or {}:
            if not any(placeholder in block.code for block in selected):
                raise LookupError(f"no block under {heading!r} has the placeholder {placeholder!r}")
        return self._run(selected, hosts or {}, replace or {}, env or {}, stdin, check=check, timeout=timeout)

    def run_code(
        self,
        title: str,
        code: str,
        *,
        hosts: Mapping[str, Sequence[Host]] | None = None,
        env: Values | None = None,
        stdin: str | Mapping[str, str] = "",
        check: bool = True,
        timeout: float = 300,
    ) -> Steps:
        """Run commands that the page does not show, in the same terminals, as if they were a block with this title."""
        block = Block("(not on the page)", 0, title.removesuffix(FOREGROUND), title.endswith(FOREGROUND), dedent(code))
        return self._run([block], hosts or {}, {}, env or {}, stdin, check=check, timeout=timeout)

    def unused(self) -> list[str]:
        """Return the headings that have a block that never ran."""
        return list(dict.fromkeys(block.heading for block in self.blocks if block not in self.used))

    def close(self) -> None:
        """Stop the commands that keep running."""
        while self.foreground:
            self.foreground.pop().stop()

    def _run(
        self,
        blocks: Sequence[Block],
        hosts: Mapping[str, Sequence[Host]],
        replace: Values,
        env: Values,
        stdin: str | Mapping[str, str],
        *,
        check: bool,
        timeout: float,
    ) -> Steps:
        results: list[tuple[Host, Result]] = []
        for block in blocks:
            targets = {**self._hosts, **hosts}.get(block.title)
            if not targets:
                raise LookupError(f"no host is given for the title {block.title!r} under {block.heading!r}")
            processes = [self._start(block, host, replace, env) for host in targets]
            if block in self.blocks:
                self.used.add(block)
            if block.keeps_running:
                self.foreground.extend(processes)
            else:
                typed = [_for_host({"stdin": stdin}, host)["stdin"] for host in targets]
                results.extend(zip(targets, _wait_for_all(processes, timeout, typed, check=check), strict=True))
        return Steps(results)

    def _select(self, heading: str, positions: Sequence[int] | None) -> list[Block]:
        available = [block for block in self.blocks if block.heading == heading]
        if not available:
            headings = list(dict.fromkeys(block.heading for block in self.blocks))
            raise LookupError(f"the guide has no sh block under {heading!r}. These headings have blocks: {headings}")
        return available if positions is None else [available[position] for position in positions]

    def _start(self, block: Block, host: Host, replace: Values, env: Values) -> Process:
        code = block.code
        for placeholder, value in _for_host(replace, host).items():
            code = code.replace(placeholder, value)
        self.commands += count_commands(code)
        # The terminal's variables and directory are in a file between blocks. `set -a` exports every assignment.
        lines = [f"if [ -f {self._terminal} ]; then . {self._terminal}; fi", "set -a"]
        lines.extend(f"{name}={shlex.quote(value)}" for name, value in _for_host(env, host).items())
        if not block.keeps_running:
            lines.append(f"""trap '{{ export -p; echo "cd ${{PWD@Q}}"; }} >{self._terminal}' EXIT""")
        script = "\n".join([*lines, code])
        if self._user != "root":
            script = f"exec runuser -u {self._user} -- bash -eu -o pipefail -c {shlex.quote(script)}"
        process = host.start(script, cwd=self._cwd, env=_for_host(self._env, host))
        process.description = f"[{host.name}] {block.heading}\n{code}"
        return process


def _for_host(values: Values, host: Host) -> dict[str, str]:
    """Return the values that apply to a host."""
    chosen = {name: value if isinstance(value, str) else value.get(host.name) for name, value in values.items()}
    return {name: value for name, value in chosen.items() if value is not None}


def _wait_for_all(processes: Sequence[Process], timeout: float, typed: Sequence[str], *, check: bool) -> list[Result]:
    """Wait for processes that may depend on each other, and raise the error of the first that fails."""
    with ThreadPoolExecutor(len(processes)) as pool:
        futures = [
            pool.submit(process.wait, timeout, check=check, stdin=stdin)
            for process, stdin in zip(processes, typed, strict=True)
        ]
        try:
            for future in as_completed(futures):
                future.result()
        except BaseException:
            for process in processes:
                process.interrupt()
            raise
        return [future.result() for future in futures]
