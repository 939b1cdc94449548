"""HTML building blocks that escape untrusted text, and the frame of self-contained pages."""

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

from replication._util.escape import printable
from replication._util.files import write_file
from replication.consensus.families import lineage
from replication.consensus.holds import RELEASE, STATUS_ACTIONS
from replication.ui.text.holds import release_scope

if TYPE_CHECKING:
    from jinja2 import Environment

POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'"
"""Content Security Policy: even injected markup could run nothing and load nothing."""


OUTCOMES: Final = {"approved": "good", "rejected": "bad", "open": "open"}
"""CSS class of an outcome or vote; all others get "odd"."""

SAID: Final = {"approve": "approved", "reject": "rejected", "abstain": "abstained"}
"""Vote values in the past tense."""

MAX_DEPTH: Final = 4
"""Levels of evidence that are laid out. What lies deeper is shown as JSON: a phone has no room to indent it."""

_LINK: Final = re.compile(r"https://[a-z0-9.-]+(?::\d+)?(?:[/?#][\w/?#%&=+~:@.,;!-]*)?", re.ASCII)
"""An address whose host is what it seems: ASCII, with no user name before it."""


class Markup(markupsafe.Markup):
    """Text that is HTML already. Anything else is escaped before it gets into a page."""

    __slots__ = ()


def text(value: object) -> Markup:
    """A value as escaped HTML; "-" for None."""
    if isinstance(value, Markup):
        return value
    return Markup.escape(printable("-" if value is None else str(value)))


def titled(cluster: str) -> str:
    """The page title, with the cluster's name unless that is the default."""
    return f"Agent Consensus: {cluster}" if cluster not in ("", "agent-consensus") else "Agent Consensus"


@cache
def style() -> str:
    """The shared style sheet."""
    return files("replication.ui.report").joinpath("static/style.css").read_text(encoding="utf-8")


def templates(package: str) -> Environment:
    """The templates of a package. What they show goes through `printable`, unless it is markup that was made here."""
    from jinja2 import Environment, PackageLoader, StrictUndefined

    found = Environment(
        loader=PackageLoader(package),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=lambda value: value if isinstance(value, markupsafe.Markup) else printable(str(value)),
    )
    found.globals.update(
        SAID=SAID, differences=differences, evidence=evidence, outcome=outcome, reach=reach, titled=titled
    )
    return found


def join(parts: Iterable[object], between: str = "") -> Markup:
    """Escape and concatenate `parts`."""
    return Markup(text(between).join(map(text, parts)))


def document(title: str, body: Iterable[Markup]) -> str:
    """A complete HTML document with inline styles."""
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        f'<meta http-equiv="Content-Security-Policy" content="{POLICY}">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{text(title)}</title><style>{style()}</style></head>\n<body>{join(body)}</body></html>\n"
    )


def save(path: Path, page: str) -> None:
    """Write a page to a file, in a directory that need not exist. Raises `OperatorError`."""
    with suppress(OSError):  # what is wrong shows when the file is written
        path.parent.mkdir(parents=True, exist_ok=True)
    write_file(path, page.encode())


def verdict(word: str, style: str = "") -> Markup:
    """A word that stands out, coloured as passed, failed or not run; `style` if the word is another one."""
    return Markup(f'<span class="verdict {text((style or word).replace(" ", "-"))}">{text(word)}</span>')


def outcome(word: str) -> Markup:
    """What a proposal came to, or what a voter said, with its color and sign."""
    return Markup(f'<span class="outcome {OUTCOMES.get(word, "odd")}">{text(word.replace("_", " "))}</span>')


def reach(action: str, target: str, seen: int) -> Markup:
    """A paragraph that says for which agents a decision holds; empty if gates do not go by its action."""
    if action not in STATUS_ACTIONS:
        return Markup("")
    shown = Markup('<span class="theirs">{}</span>')
    own, *above = (shown.format(text(name)) for name in lineage(target))
    if action == RELEASE:
        others = f"{join(above, ', ')} or agents below it" if above else "single agents and families"
        said = f"Ends {release_scope(seen)} on {own} itself. Holds on {others} remain."
    else:
        said = f"Applies to {own} and all agents below it ({own}/…)." if above else "Applies to every agent."
    if action == "restrict":
        said += " It adds to the other holds, and does not end a quarantine."
    return Markup(f'<p class="faint">{said}</p>')


def differences(rows: Iterable[tuple[str, str, str]]) -> Markup:
    """Settings with their old and new values; empty if there are none."""
    row = Markup('<dt>{}</dt><dd class="theirs">from <del>{}</del> to <ins>{}</ins></dd>')
    shown = join(row.format(*map(text, one)) for one in rows)
    return Markup(f'<dl class="evidence">{shown}</dl>' if shown else "")


def evidence(found: Mapping[str, Any], depth: int = 1) -> Markup:
    """All of a proposal's evidence, `summary` first, with nested values laid out and https addresses as links."""
    names = sorted(found, key=lambda name: name != "summary")
    shown = "".join(f'<dt class="theirs">{text(name)}</dt>{_value("dd", found[name], depth)}' for name in names)
    return Markup(f'<dl class="evidence">{shown}</dl>')


def _value(tag: str, value: Any, depth: int) -> str:
    if value and depth < MAX_DEPTH:
        if isinstance(value, dict):
            return f"<{tag}>{evidence(value, depth + 1)}</{tag}>"
        if isinstance(value, list):
            return f"<{tag}><ul>{''.join(_value('li', item, depth + 1) for item in value)}</ul></{tag}>"
    lines = (value if value and isinstance(value, str) else json.dumps(value, ensure_ascii=False)).split("\n")
    shown = "<br>".join(" ".join(map(_linked, line.split(" "))) if "https:" in line else text(line) for line in lines)
    return f'<{tag} class="{"theirs lines" if lines[1:] else "theirs"}">{shown}</{tag}>'


def _linked(word: str) -> Markup:
    address = word.rstrip(".,;:!?)")
    if not _LINK.fullmatch(address):
        return text(word)
    link = Markup('<a href="{0}" target="_blank" rel="noopener noreferrer">{0}</a>')
    return link.format(address) + word[len(address) :]


def moment(at_ms: float, form: str = "%Y-%m-%d %H:%M:%S UTC") -> str:
    """Format milliseconds since the Unix epoch in UTC; out-of-range values stay numbers."""
    try:
        return dt.datetime.fromtimestamp(at_ms / 1000, dt.UTC).strftime(form)
    except (OverflowError, ValueError, OSError):
        return f"{at_ms:.0f} ms"


def milliseconds(value: float | None) -> str | None:
    """Format a duration in ms, s or min; None stays None."""
    if value is None:
        return None
    if value < 1000:
        return f"{value:.0f} ms"
    return f"{value / 1000:.2f} s" if value < 120_000 else f"{value / 60_000:.1f} min"
