"""The HTML components that the console and the reports share.

Pages show text that an agent or a faulty node has chosen, so every value is escaped unless it is `Markup`. The escaping
also makes invisible characters visible, because they could disguise what an approver reads. `templates` sets up Jinja
in the same way, and `document` wraps a report in a page that needs no other file.
"""

from __future__ import annotations

import datetime as dt
import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import markupsafe

from agent_consensus.formats.escape import concat, printable, printable_message
from agent_consensus.formats.names import lineage
from replication._util.files import write_file
from replication._util.paths import make_directory
from replication.consensus.holds import RELEASE, STATUS_ACTIONS
from replication.ui.text.calls import ProposedCall, render_agent, render_caller, render_restriction
from replication.ui.text.holds import release_scope
from replication.ui.text.labels import label, tone, word_for

if TYPE_CHECKING:
    from jinja2 import Environment

CONTENT_SECURITY_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'"
"""The Content Security Policy of self-contained pages. It stops injected markup from running or loading anything."""

MAX_DEPTH: Final = 4
"""The number of nesting levels of evidence that are indented. Deeper values are shown as JSON to fit on a phone."""

_LINK: Final = re.compile(r"https://[a-z0-9.-]+(?::\d+)?(?:[/?#][\w/?#%&=+~:@.,;!-]*)?", re.ASCII)
"""An HTTPS URL that is safe to link, because its host cannot be disguised: ASCII only, and without a user name."""


class Markup(markupsafe.Markup):
    """A string that is already safe HTML. All other values are escaped before they are inserted into a page."""

    __slots__ = ()


def text(value: object) -> Markup:
    """Return a value as escaped HTML, or "-" for None."""
    if isinstance(value, Markup):
        return value
    return Markup.escape(printable("-" if value is None else str(value)))


def lines(typed: str) -> Markup:
    """Return text that a person has typed as escaped HTML that keeps its line breaks and backslashes."""
    return join(map(printable_message, re.split(r"\r?\n", typed)), Markup("<br>"))


def brand(cluster: str) -> str:
    """Return the name in a page's header: the cluster's, or the product's if the cluster has the default name."""
    return cluster if cluster not in ("", "agent-consensus") else "Agent Consensus"


@cache
def style() -> str:
    """Return the style sheet that all pages share."""
    return files("replication.ui.console").joinpath("static/style.css").read_text(encoding="utf-8")


def templates(package: str) -> Environment:
    """Return a Jinja environment for a package's templates that escapes HTML and unprintable characters."""
    from jinja2 import Environment, PackageLoader, StrictUndefined

    environment = Environment(
        loader=PackageLoader(package),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=lambda value: value if isinstance(value, markupsafe.Markup) else printable(str(value)),
    )
    environment.globals.update(
        call_details=call_details,
        call_text=call_text,
        lines=lines,
        concat=concat,
        differences=differences,
        evidence=evidence,
        moment=moment,
        outcome=outcome,
        render_agent=render_agent,
        render_caller=render_caller,
        render_restriction=render_restriction,
        word_for=word_for,
        scope_note=scope_note,
        brand=brand,
    )
    return environment


def join(parts: Iterable[object], separator: str = "") -> Markup:
    """Escape each part as HTML, and join the parts with a separator."""
    return Markup(text(separator).join(map(text, parts)))


def document(title: str, body: Iterable[Markup], extra_style: str = "") -> str:
    """Return a complete HTML document that embeds the console's style sheet, followed by the trusted `extra_style`."""
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        f'<meta http-equiv="Content-Security-Policy" content="{CONTENT_SECURITY_POLICY}">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{text(title)}</title><style>{style()}{extra_style}</style></head>\n<body>{join(body)}</body></html>\n"
    )


def save(path: Path, page: str) -> None:
    """Write a page to a file and create its directory if needed. Raise `OperatorError` if the write fails."""
    with suppress(OSError):  # `write_file` reports the problem.
        make_directory(path.parent, parents=True)
    write_file(path, page.encode())


def outcome(word: str) -> Markup:
    """Render a proposal's outcome or a vote as a badge with a color and a symbol."""
    return Markup(f'<span class="outcome {tone(word)}">{text(label(word))}</span>')


def scope_note(action: str, target: str, seen: int) -> Markup:
    """Render a paragraph that explains which agents a proposal affects.

    The result is empty if the action does not change any agent's status.
    """
    if action not in STATUS_ACTIONS:
        return Markup("")
    markup = Markup('<span class="theirs">{}</span>')
    name_markup, *ancestors = (
        markup.format(text(name if name == "*" else render_agent(name))) for name in lineage(target)
    )
    if action == RELEASE:
        others = f"{join(ancestors, ', ')} or agents below it" if ancestors else "single agents and families"
        sentence = f"Ends {release_scope(seen)} on {name_markup} itself. Holds on {others} remain."
    else:
        sentence = (
            f"Applies to {name_markup} and all agents below it ({name_markup}/…)."
            if ancestors
            else "Applies to every agent."
        )
    if action == "restrict":
        sentence += " It adds to the other holds, and does not end a quarantine."
    return Markup(f'<p class="faint">{sentence}</p>')


def call_text(call: ProposedCall) -> Markup:
    """Render a tool call in full, in a fixed-width font that keeps every space."""
    return Markup(f'<div class="call">{join(Markup("<div>{}</div>").format(text(line)) for line in call.lines)}</div>')


def call_details(call: ProposedCall) -> Markup:
    """Render the facts about a tool call other than its tool and arguments."""
    row = Markup('<dt>{}</dt><dd class="call">{}</dd>')
    rows = join(row.format(label, text(value)) for label, value in call.fields.items())
    return Markup(f'<dl class="evidence">{rows}</dl>')


def differences(rows: Iterable[tuple[str, str, str]]) -> Markup:
    """Render a list of changed settings with their old and new values. It is empty if there are no changes."""
    row = Markup('<dt>{}</dt><dd class="theirs">from <del>{}</del> to <ins>{}</ins></dd>')
    markup = join(row.format(*map(text, difference)) for difference in rows)
    return Markup(f'<dl class="evidence">{markup}</dl>' if markup else "")


def evidence(fields: Mapping[str, Any], depth: int = 1) -> Markup:
    """Render a proposal's evidence as a nested list, with `summary` first and HTTPS URLs as links."""
    names = sorted(fields, key=lambda name: name != "summary")
    markup = "".join(
        f'<dt class="theirs">{text(name)}</dt>{_render_value("dd", fields[name], depth)}' for name in names
    )
    return Markup(f'<dl class="evidence">{markup}</dl>')


def _render_value(tag: str, value: Any, depth: int) -> str:
    if value and depth < MAX_DEPTH:
        if isinstance(value, dict):
            return f"<{tag}>{evidence(value, depth + 1)}</{tag}>"
        if isinstance(value, list):
            return f"<{tag}><ul>{''.join(_render_value('li', item, depth + 1) for item in value)}</ul></{tag}>"
    lines = (value if value and isinstance(value, str) else json.dumps(value, ensure_ascii=False)).split("\n")
    markup = "<br>".join(" ".join(map(_linkify, line.split(" "))) if "https:" in line else text(line) for line in lines)
    return f'<{tag} class="{"theirs lines" if len(lines) > 1 else "theirs"}">{markup}</{tag}>'


def _linkify(word: str) -> Markup:
    address = word.rstrip(".,;:!?)")
    if not _LINK.fullmatch(address):
        return text(word)
    link = Markup('<a href="{0}" target="_blank" rel="noopener noreferrer">{0}</a>')
    return link.format(address) + word[len(address) :]


def moment(at_ms: float, time_format: str = "%Y-%m-%d %H:%M:%S UTC") -> str:
    """Format milliseconds since the Unix epoch as a UTC time. An out-of-range value is formatted as a number."""
    try:
        return dt.datetime.fromtimestamp(at_ms / 1000, dt.UTC).strftime(time_format)
    except (OverflowError, ValueError, OSError):
        return f"{at_ms:.0f} ms"


def percent(agreed: int, compared: int) -> str:
    """Format a rate of agreement, rounded down so that only full agreement is 100%."""
    return f"{100 * agreed // compared}%" if compared else "-"


def milliseconds(value: float | None) -> str | None:
    """Format a duration in ms, s or min, or return None for None."""
    if value is None:
        return None
    if value < 1000:
        return f"{value:.0f} ms"
    return f"{value / 1000:.2f} s" if value < 120_000 else f"{value / 60_000:.1f} min"
