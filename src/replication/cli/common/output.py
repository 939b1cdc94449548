"""Terminal output: data goes to stdout as tables or JSON, and messages go to stderr.

A command returns a `CommandResult`, which `print_results` prints. A lint rule forbids any other output in this package.
This module escapes all text with `printable`, so commands can pass untrusted text unchanged. Put untrusted text at the
end of its line, where it cannot be mistaken for the program's own output.
"""

from __future__ import annotations

import json
import os
import select
import stat
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from io import TextIOWrapper
from itertools import zip_longest
from shutil import get_terminal_size
from textwrap import fill
from typing import TYPE_CHECKING, Final, TextIO

from agent_consensus.formats.escape import RESULT_MARKER, Escaped, printable, printable_json
from replication.ui.text.labels import TONES

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderableType
    from rich.measure import Measurement
    from rich.segment import Segment
    from rich.status import Status
    from rich.table import Table
    from rich.text import Text


_COLORS: Final = {"good": "green", "bad": "red", "odd": "yellow", "open": "cyan"}
_STYLES: Final = {
    **{label: _COLORS[tone] for label, tone in TONES.items()},
    **dict.fromkeys(("approved", "approve", "executed", "succeeded", "valid"), "green"),
    **dict.fromkeys(("rejected", "reject", "failed", "invalid", "conflict"), "red"),
    **dict.fromkeys(("no_quorum", "no quorum", "expired", "abstain", "behind", "unreachable"), "yellow"),
    **dict.fromkeys(("pending", "open"), "cyan"),
    **dict.fromkeys(("quarantined", "terminated"), "red"),
    "restricted": "yellow",
    "allowed": "green",
    "denied": "red",
    "review": "cyan",
}

GAP: Final = 2
"""The number of spaces between two table columns."""

CONTINUATION: Final = "    \N{RIGHTWARDS ARROW WITH HOOK}"
"""The prefix of the continuation of a `Verbatim` line."""

PLAIN_WIDTH: Final = 160
"""The output width in characters when stdout is not a terminal, so that piped tables are not limited to 80."""


class CommandResult:
    """The output and exit code of a command.

    Attributes:
        document: The value that is printed to stdout with --json.
        output: The lines and tables that are printed to stdout without --json.
        messages: The lines that are printed to stderr without --json.
        code: The exit code.
    """

    def __init__(
        self, document: object, *output: RenderableType, messages: str | Iterable[str] = (), code: int = 0
    ) -> None:
        self.document = document
        self.output = output
        self.messages = (messages,) if messages and isinstance(messages, str) else messages
        self.code = code


def print_results(results: CommandResult | Iterator[CommandResult] | None, *, as_json: bool) -> int:
    """Print a command's result and return its exit code.

    With `as_json`, an iterator of results is printed as one JSON document per line.
    """
    code = 0
    for result in [results] if isinstance(results, CommandResult) else results or ():
        if as_json:
            import msgspec

            value = msgspec.to_builtins(result.document, enc_hook=plain_string)
            document = json.dumps(value, indent=2 if result is results else None, ensure_ascii=not _is_utf8())
            sys.stdout.write(printable_json(document) + "\n")
        else:
            show(*result.output)
            note(*result.messages)
        sys.stdout.flush()
        code = result.code
    return code


def plain_string(value: object) -> str:
    """Convert a value that JSON cannot express to a string."""
    return str(value)[:]  # The slice converts a subclass such as `Escaped`, which msgspec does not encode.


def print_verbatim(lines: Iterable[str]) -> None:
    """Print lines of canonical JSON unchanged, so that their signatures remain valid.

    If stdout is a terminal, unprintable characters are escaped.
    """
    for line in lines:
        if is_stdout_terminal():
            # Canonical JSON contains no line feeds, so any line feed here comes from a faulty node.
            sys.stdout.write(printable_json(line).replace("\n", "\\n") + "\n")
        else:
            sys.stdout.buffer.write(f"{line}\n".encode())
    sys.stdout.flush()


async def stream_to_stdout(lines: bytes) -> None:
    """Write escaped lines to stdout without blocking the event loop, and sync them to disk if stdout is a file.

    Raises:
        BrokenPipeError: The reader has closed the pipe, even if `lines` is empty.
    """
    import asyncio

    descriptor = sys.stdout.fileno()
    is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
    readiness = select.poll()
    readiness.register(descriptor, select.POLLOUT)
    if any(events & (select.POLLERR | select.POLLHUP) for _, events in readiness.poll(0)):
        raise BrokenPipeError
    remaining = memoryview(lines)
    while remaining:
        # A pipe that is ready accepts `PIPE_BUF` bytes without blocking, but possibly no more.
        if readiness.poll(0):
            remaining = remaining[os.write(descriptor, remaining if is_file else remaining[: select.PIPE_BUF]) :]
        else:
            await asyncio.sleep(0.01)
    if lines and is_file:
        os.fsync(descriptor)


def show(*items: RenderableType, stream: TextIO | None = None) -> None:
    """Print lines and tables to a stream, which defaults to stdout.

    On a terminal, long lines wrap between words. Indented lines are commands for the user to copy and never wrap.
    """
    stream = stream or sys.stdout
    width = get_terminal_size().columns if stream.isatty() else sys.maxsize
    for item in items:
        if not isinstance(item, str):
            _console(stream).print(item, crop=False)
            continue
        line = printable(item)
        is_unwrapped = line.startswith(" ") or len(line) <= width
        stream.write(
            (line if is_unwrapped else fill(line, width, break_long_words=False, break_on_hyphens=False)) + "\n"
        )
    stream.flush()


def note(*lines: RenderableType) -> None:
    """Print messages to stderr."""
    show(*lines, stream=sys.stderr)


def escape_unencodable_output() -> None:
    """Make stdout escape characters that its encoding cannot represent, instead of raising an exception."""
    if isinstance(sys.stdout, TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def _is_utf8() -> bool:
    return (sys.stdout.encoding or "").lower().replace("-", "") == "utf8"


def is_stdout_terminal() -> bool:
    """Return whether stdout is a terminal."""
    return sys.stdout.isatty()


def is_interactive() -> bool:
    """Return whether stdin and stderr are both terminals, which a prompt requires."""
    return sys.stdin.isatty() and sys.stderr.isatty()


def prompt(question: str) -> str | None:
    """Ask a question, and return the answer in lower case, or None at the end of the input."""
    sys.stderr.write(f"{printable(question)} ")
    sys.stderr.flush()
    line = sys.stdin.readline()
    return line.strip().lower() if line else None


def discard_typed_input() -> None:
    """Discard what the user has typed ahead, so that it cannot answer the next question."""
    import termios

    with suppress(termios.error, OSError):
        termios.tcflush(sys.stdin, termios.TCIFLUSH)


def confirm(question: str, *details: RenderableType) -> None:
    """Print the details of an operation and prompt the user to confirm it.

    Raises:
        KeyboardInterrupt: The user did not confirm.
    """
    show(*details, stream=sys.stderr)
    if prompt(f"{question} [y/N]") not in ("y", "yes"):
        raise KeyboardInterrupt("Canceled. No changes were made.")


def spinner(title: str) -> Status:
    """Return a context manager that shows a progress spinner on stderr if stderr is a terminal."""
    return _console(sys.stderr).status(styled(title))


@contextmanager
def progress_bar(title: str) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar on stderr if stderr is a terminal. Yield a function of the finished and the total steps."""
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn

    columns = printable(title), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn()
    with Progress(*columns, console=_console(sys.stderr), transient=True, disable=not sys.stderr.isatty()) as progress:
        task = progress.add_task("", total=None)
        yield lambda finished, total: progress.update(task, completed=finished, total=total)


def _console(stream: TextIO) -> Console:
    from rich.console import Console

    width = None if stream.isatty() else PLAIN_WIDTH
    return Console(file=stream, markup=False, highlight=False, emoji=False, width=width)


def result_line(text: str) -> Text:
    """Format a result line with the prefix `RESULT_MARKER`, which untrusted text in the output cannot forge.

    `text` must not contain untrusted input.
    """
    from rich.text import Text

    return Text(f"{RESULT_MARKER} {printable(text)}", no_wrap=True, overflow="ignore")


def table(title: str, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> ResponsiveTable:
    """Build a table that colors decisions, votes and statuses.

    A column whose name starts with ``>`` is right-aligned. Empty columns are omitted. A table with a title and no rows
    prints nothing.
    """
    cells = [[_lines(cell) for cell in row] for row in rows]
    used = [number for number in range(len(columns)) if not cells or any(any(row[number]) for row in cells)]
    return ResponsiveTable(
        title, [columns[number] for number in used], [[row[number] for number in used] for row in cells]
    )


class ResponsiveTable:
    """A table that fits the terminal width without splitting words.

    If the columns cannot fit, each row is printed as a list of names and values. A cell is a tuple of escaped lines.
    The class pads them itself, because a `rich.table.Table` needs more time for a row than the cluster does.
    """

    def __init__(self, title: str, columns: Sequence[str], rows: Sequence[Sequence[tuple[str, ...]]]) -> None:
        self._title = title
        self._columns = columns
        self._rows = rows

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType | Segment]:
        from rich.cells import cell_len
        from rich.segment import Segment
        from rich.text import Text

        @cache
        def padded(cell: tuple[str, ...], number: int, style: str = "") -> list[Segment]:
            """Return the lines of a cell in the column with the given number."""
            segments = []
            for line in cell:
                color = console.get_style(style or _STYLES.get(line, "none"))
                parts = [line] if cell_len(line) <= widths[number] else Text(line).wrap(console, widths[number])
                for part in (str(part).rstrip(" ") for part in parts):
                    space = " " * (widths[number] - cell_len(part))
                    text = space + part if self._columns[number].startswith(">") else part + space
                    segments.append(Segment(text + " " * GAP * (number < len(widths) - 1), color))
            return segments

        if self._title:
            if not self._rows:
                return
            yield ""
            yield styled(self._title)
        widths = self._widths(options.max_width)
        if self._columns and not widths:
            for row in self._rows:
                named = zip(self._columns, row, strict=True)
                yield pairs({name.lstrip(">"): list(map(Escaped, cell)) for name, cell in named if any(cell)})
                yield ""
            return
        header = [padded((name.lstrip(">"),), number, "table.header") for number, name in enumerate(self._columns)]
        for cells in header, *(map(padded, row, range(len(row))) for row in self._rows):
            for line in zip_longest(*cells):
                yield from (part or padded(("",), number)[0] for number, part in enumerate(line))
                yield Segment.line()

    def _widths(self, available: int) -> list[int]:
        """Compute the column widths for the available width, or return an empty list if the table cannot fit.

        Each column starts at the width of its longest line and can shrink to the width of its longest word.
        """
        from rich.cells import cell_len

        columns = [
            {name.lstrip(">"), *(line for row in self._rows for line in row[number])}
            for number, name in enumerate(self._columns)
        ]
        widths = [max(map(cell_len, column)) for column in columns]
        min_widths = [
            max((cell_len(word) for text in column for word in text.split()), default=0) for column in columns
        ]
        available -= GAP * (len(columns) - 1)
        if sum(min_widths) > available:
            return []
        for _ in range(sum(widths) - available):  # Take one character at a time from the widest column that has one.
            _, widest = max((width, number) for number, width in enumerate(widths) if width > min_widths[number])
            widths[widest] -= 1
        return widths


class Verbatim:
    """Lines in which every space is significant.

    Word wrapping would drop the spaces at which it breaks a line. These lines break at the last column instead, and
    each continuation starts with `CONTINUATION`, so that it cannot pass for a line of its own.
    """

    def __init__(self, lines: Iterable[str]) -> None:
        self._lines = [printable(line) for line in lines]

    def __rich_measure__(self, console: Console, options: ConsoleOptions) -> Measurement:
        from rich.cells import cell_len
        from rich.measure import Measurement

        return Measurement(1, max(map(cell_len, self._lines), default=0) + len(CONTINUATION))

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        from rich.cells import chop_cells
        from rich.text import Text

        for line in self._lines:
            for number, piece in enumerate(chop_cells(line, max(options.max_width - len(CONTINUATION), 2))):
                yield Text(CONTINUATION + piece if number else piece, no_wrap=True)


def styled(cell: object) -> Text:
    """Convert a table cell to escaped rich text, colored if it is a known status."""
    from rich.text import Text

    return Text("\n").join(Text(line, style=_STYLES.get(line, "")) for line in _lines(cell))


def _lines(cell: object) -> tuple[str, ...]:
    """Return the escaped lines of a table cell. A mapping is rendered as JSON, and a list as one item per line."""
    if isinstance(cell, str):
        return (printable(str(cell)),)
    if isinstance(cell, Mapping):
        return (printable_json(json.dumps(cell, ensure_ascii=False, sort_keys=True)),)
    if isinstance(cell, list | tuple):
        return tuple(line for item in cell for line in _lines(item)) or ("",)
    if isinstance(cell, bool):
        cell = "yes" if cell else "no"
    return _lines("" if cell is None else str(cell))


def pairs(fields: Mapping[str, object]) -> Table:
    """Build a two-column grid of names and values, replacing underscores in the names with spaces."""
    from rich.table import Table

    grid = Table.grid(padding=(0, GAP))
    grid.add_column(no_wrap=True)
    grid.add_column(overflow="fold")  # never truncate, because the value may be evidence
    for name, value in fields.items():
        grid.add_row(styled(name.replace("_", " ")), value if isinstance(value, Verbatim) else styled(value))
    return grid
