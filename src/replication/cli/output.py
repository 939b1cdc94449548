"""All terminal output: data on stdout, as tables or JSON, and everything else on stderr.

A command returns an `Answer`, which `print_answers` prints. A lint rule forbids other output in this package, and all
text is escaped here by `printable`, so commands may pass untrusted text as it is. Put such text last on its line, so
that it cannot pass for a continuation of ours.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from io import TextIOWrapper
from shutil import get_terminal_size
from textwrap import fill
from typing import TYPE_CHECKING, Final, TextIO

from replication._util.escape import OWN_MARK, printable, printable_json

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderableType
    from rich.status import Status
    from rich.table import Table
    from rich.text import Text


_STYLES: Final = {
    **dict.fromkeys(("approved", "approve", "executed", "succeeded", "carried out"), "green"),
    **dict.fromkeys(("rejected", "reject", "failed"), "red"),
    **dict.fromkeys(("no_quorum", "no quorum", "expired", "abstain", "approved, not carried out"), "yellow"),
    **dict.fromkeys(("pending", "open"), "cyan"),
}

GAP: Final = 2
"""Columns between two columns of a table."""

PLAIN_WIDTH: Final = 160
"""Columns when stdout is not a terminal: tables in files and pipes should not be squeezed into 80."""


class Answer:
    """A command's result. `document` is printed with --json; otherwise `shown` goes to stdout and `said` to stderr.
    `code` is the exit code.
    """

    def __init__(self, document: object, *shown: RenderableType, said: str | Iterable[str] = (), code: int = 0) -> None:
        self.document = document
        self.shown = shown
        self.said = (said,) if said and isinstance(said, str) else said
        self.code = code


def print_answers(found: Answer | Iterator[Answer] | None, *, as_json: bool) -> int:
    """Print a command's result and return the exit code. A stream of answers prints one JSON document per line."""
    code = 0
    for answer in [found] if isinstance(found, Answer) else found or ():
        if as_json:
            import msgspec

            value = msgspec.to_builtins(answer.document, enc_hook=str)
            document = json.dumps(value, indent=2 if answer is found else None, ensure_ascii=not _is_utf8())
            sys.stdout.write(printable_json(document) + "\n")
        else:
            show(*answer.shown)
            note(*answer.said)
        sys.stdout.flush()
        code = answer.code
    return code


def print_exactly(lines: Iterable[str]) -> None:
    """Print lines of canonical JSON byte for byte, since only so do they verify; escaped on a terminal."""
    for line in lines:
        if is_seen():
            # Canonical JSON has no line feed, so one here came from a misbehaving node.
            sys.stdout.write(printable_json(line).replace("\n", "\\n") + "\n")
        else:
            sys.stdout.buffer.write(f"{line}\n".encode())
    sys.stdout.flush()


def show(*shown: RenderableType, stream: TextIO | None = None) -> None:
    """Print lines and tables, by default on stdout. On a terminal, long lines wrap between words; indented lines are
    commands to copy and never wrap.
    """
    stream = stream or sys.stdout
    width = get_terminal_size().columns if stream.isatty() else sys.maxsize
    for item in shown:
        if not isinstance(item, str):
            _console(stream).print(item, crop=False)
            continue
        line = printable(item)
        is_whole = line.startswith(" ") or len(line) <= width
        stream.write((line if is_whole else fill(line, width, break_long_words=False, break_on_hyphens=False)) + "\n")
    stream.flush()


def note(*lines: str) -> None:
    """Print messages on stderr."""
    show(*lines, stream=sys.stderr)


def escape_what_cannot_be_shown() -> None:
    """Make stdout escape characters that its encoding lacks, as stderr does, instead of raising."""
    if isinstance(sys.stdout, TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def _is_utf8() -> bool:
    return (sys.stdout.encoding or "").lower().replace("-", "") == "utf8"


def is_seen() -> bool:
    """Whether stdout is a terminal."""
    return sys.stdout.isatty()


def is_terminal() -> bool:
    """Whether stdin and stderr are terminals, so that a prompt is possible."""
    return sys.stdin.isatty() and sys.stderr.isatty()


def confirm(question: str, *shown: RenderableType) -> None:
    """Print `shown` and ask `question`. Raises KeyboardInterrupt unless the answer is yes."""
    show(*shown, stream=sys.stderr)
    sys.stderr.write(f"{printable(question)} [y/N] ")
    sys.stderr.flush()
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise KeyboardInterrupt("Nothing was done.")


def working(title: str) -> Status:
    """A context manager that shows a progress line on stderr, if that is a terminal."""
    return _console(sys.stderr).status(styled(title))


def _console(stream: TextIO) -> Console:
    from rich.console import Console

    width = None if stream.isatty() else PLAIN_WIDTH
    return Console(file=stream, markup=False, highlight=False, emoji=False, width=width)


def verdict(words: str) -> Text:
    """A line marked with `OWN_MARK`, which untrusted text cannot imitate. `words` must not contain such text."""
    from rich.text import Text

    return Text(f"{OWN_MARK} {printable(words)}", no_wrap=True, overflow="ignore")


def table(title: str, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> Sheet:
    """A table that colors decisions, votes and statuses. A column named ``>…`` is right-aligned. Empty columns are
    omitted, as is a titled table without rows.
    """
    cells = [[styled(cell) for cell in row] for row in rows]
    used = [number for number in range(len(columns)) if not cells or any(row[number].plain for row in cells)]
    return Sheet(title, [columns[number] for number in used], [[row[number] for number in used] for row in cells])


class Sheet:
    """A table that never breaks a word. If it cannot fit, each row is printed as a list of names and values."""

    def __init__(self, title: str, columns: Sequence[str], rows: Sequence[Sequence[Text]]) -> None:
        self._title = title
        self._columns = columns
        self._rows = rows

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        from rich.table import Table

        if self._title:
            if not self._rows:
                return
            yield ""
            yield styled(self._title)
        widths = self._widths(options.max_width)
        if widths is None:
            for row in self._rows:
                named = zip(self._columns, row, strict=True)
                yield pairs({name.lstrip(">"): cell for name, cell in named if cell.plain})
                yield ""
            return
        found = Table(box=None, padding=(0, GAP, 0, 0), pad_edge=False)
        for column, width in zip(self._columns, widths, strict=True):
            found.add_column(column.lstrip(">"), justify="right" if column.startswith(">") else "left", width=width)
        for row in self._rows:
            found.add_row(*row)
        yield found

    def _widths(self, room: int) -> list[int] | None:
        """How wide each column is: as wide as its longest line, or less where there is no room, down to its longest
        word. None if even that is too much.
        """
        from rich.cells import cell_len

        columns = [
            [name.lstrip(">"), *(row[number].plain for row in self._rows)] for number, name in enumerate(self._columns)
        ]
        widths = [max(cell_len(line) for text in column for line in text.split("\n")) for column in columns]
        least = [max((cell_len(word) for text in column for word in text.split()), default=0) for column in columns]
        room -= GAP * (len(columns) - 1)
        if sum(least) > room:
            return None
        for _ in range(sum(widths) - room):
            _, widest = max((width, number) for number, width in enumerate(widths) if width > least[number])
            widths[widest] -= 1
        return widths


def styled(cell: object) -> Text:
    """A cell as text in the color of what it says: a mapping as JSON, a list with one item a line."""
    from rich.text import Text

    if isinstance(cell, Text):
        return cell
    if isinstance(cell, Mapping):
        return Text(printable_json(json.dumps(cell, ensure_ascii=False, sort_keys=True)))
    if isinstance(cell, list | tuple):
        return Text("\n").join(map(styled, cell))
    text = "yes" if cell is True else "no" if cell is False else "" if cell is None else str(cell)
    return Text(printable(text), style=_STYLES.get(text, ""))


def pairs(facts: Mapping[str, object]) -> Table:
    """Names and values, one pair per line. Underscores in names become spaces."""
    from rich.table import Table

    grid = Table.grid(padding=(0, GAP))
    grid.add_column(no_wrap=True)
    grid.add_column(overflow="fold")  # never left out: it may be evidence
    for name, value in facts.items():
        grid.add_row(styled(name.replace("_", " ")), styled(value))
    return grid
