"""Every `acp` command and option that a message, a template, a deployment file or a page names must exist.

Messages name commands in running text, as in "Run acp doctor on its host". The check therefore reads plain text. After
`acp`, a word is a command, or else one of the few English words in `PROSE`.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest
from tests.docs.pages import ALL_PAGES, DOCS, ROOT, code_spans, tokens
from tests.docs.reference.cli import programs

PROSE = frozenset({"and", "command", "in", "is", "or", "with", "wrote"})
"""The words that may follow `acp` or a command in a sentence, and that end the command line."""

FOREIGN_OPTIONS = frozenset({
    *("--cascade", "--force-replace"),  # Helm
    *("--init", "--mount", "--no-healthcheck", "--rm"),  # Docker
    *("--force-reinstall", "--no-deps", "--pdb"),  # pip and pytest
    *("--create", "--lines", "--no-pager", "--pty", "--quiet", "--unit"),  # systemd and runuser
    *("--lock", "--no-restart"),  # install.sh
    *("--data", "--header", "--pinnedpubkey", "--request"),  # curl
    *("--auth", "--password", "--secret", "--token"),  # the positions of credentials
    "--byzantine",  # python -m replication.consensus
})  # fmt: skip
"""The options of other programs that a message or a page names."""

CHANGELOG = DOCS / "reference" / "changelog.md"
RETIRED = {"acp run", "acp sidecar hook"}
"""The commands that only the changelog may name."""

_COMMAND = re.compile(
    r"""(?:(?<=bin/)|(?<![\w./@:=$-]))(acp(?:-harness)?) +(?! |acp)((?:(?! acp )(?!\. )(?! -- )[^\n`;,|&()#])*)"""
)
_LIST = re.compile(r"""\[ *["']?acp["']?,[^]]*]""")
"""A command in the form that Compose, Kubernetes and `subprocess` take."""
_OPTION = re.compile(r"(?<![\w-])(?<!var\()--[a-z][a-z0-9-]*[a-z0-9](?![\w-]|: var)")  # CSS has `var(--name)`.
_QUOTED = re.compile(r"""(?<= )(?:'[^']*'?|"[^"]*"?)""")
_NO_TEXT = (".css", ".png", ".svg", ".pyc")
_GENERATED = re.compile(r"/(node_modules|site|build|dist|\.\w+|[\w.]+\.egg-info|src/replication/v1)/|\.tgz$")


def placeholder(part: ast.expr) -> str:
    """Return the text of one part of an f-string. A variable named `acp` holds the path of the program."""
    if isinstance(part, ast.Constant):
        return str(part.value)
    return "acp" if isinstance(part, ast.FormattedValue) and ast.unparse(part.value) == "acp" else "VALUE"


def python_texts(source: str) -> Iterator[str]:
    """Yield each string of a module, with a placeholder for the values of an f-string, and each comment."""
    nodes = list(ast.walk(ast.parse(source)))
    parts = {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            yield "".join(map(placeholder, node.values))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in parts:
            # A docstring wraps its sentences, but each of its examples starts a line.
            yield re.sub(r"\n *(?=[a-z-])(?!acp)", " ", node.value) if node in docstrings else node.value
    yield from re.findall(r"(?m)(?:^| )# (.*)", source)


@cache
def texts_of(file: Path) -> list[str]:
    """Return the passages of a file, each of which starts and ends outside a command."""
    if file.suffix == ".md":
        return [token.content for token in tokens(file) if token.type in ("text", "code_inline", "fence", "code_block")]
    text = file.read_text(encoding="utf-8")
    return list(python_texts(text)) if file.suffix == ".py" else [re.sub(r"</?code[^>]*>", "`", text)]


def options_of(command: Any) -> set[str]:
    return {"--help", *(name for option in command.params for name in (*option.opts, *option.secondary_opts))}


def unknown_commands(text: str) -> Iterator[str]:
    """Yield each command line in a text that has an unknown subcommand or option, up to that word."""
    text = _LIST.sub(lambda match: " ".join(re.findall(r"[^][\s,\"']+", match[0])) + "\n", text)
    for program, line in _COMMAND.findall(re.sub(r"\$\((?!acp)[^()]*\)", "VALUE", text.replace("\\\n", " "))):
        command = programs()[program]
        words = [word.strip(""".:'"[]""") for word in _QUOTED.sub("VALUE", line).split()]
        named = [program]
        while words and words[0] in getattr(command, "commands", ()):
            named.append(words.pop(0))
            command = command.commands[named[-1]]
        words = list(takewhile(lambda word: word not in PROSE, words))
        if words and hasattr(command, "commands") and re.fullmatch("[a-z][a-z-]*", words[0]):
            yield " ".join([*named, words[0]])
        elif len(named) > 1:  # Without a subcommand, `acp` is the name of a user or of a Helm release.
            unknown = (option for option in _OPTION.findall(" ".join(words)) if option not in options_of(command))
            yield from (" ".join([*named, option]) for option in unknown)


@cache
def all_options() -> set[str]:
    commands = list(programs().values())
    for command in commands:
        commands += getattr(command, "commands", {}).values()
    return set(FOREIGN_OPTIONS).union(*map(options_of, commands))


def files_with_messages() -> list[Path]:
    files = (file for top in ("src", "deploy", "proto") for file in (ROOT / top).rglob("*"))
    own = (file for file in files if not _GENERATED.search(f"/{file.relative_to(ROOT)}"))
    return sorted(
        {ROOT / "Makefile", *ALL_PAGES, *(file for file in own if file.is_file() and file.suffix not in _NO_TEXT)}
    )


def test_messages_templates_and_pages_name_only_existing_commands_and_their_options() -> None:
    unknown = {
        (str(file.relative_to(ROOT)), name)
        for file in files_with_messages()
        for text in texts_of(file)
        for name in unknown_commands(text)
        if file != CHANGELOG or name not in RETIRED
    }
    assert unknown == set()


def test_messages_templates_and_pages_name_only_existing_options_without_their_command() -> None:
    """Advice such as "Specify --dir" does not say which command has the option, so any command may have it."""
    product = [file for file in files_with_messages() if file.is_relative_to(ROOT / "src" / "replication")]
    texts = [(file, text) for file in product for text in texts_of(file)]
    pages = set(ALL_PAGES) - {CHANGELOG}
    texts += [(page, span) for page in pages for span in code_spans(page) if span.startswith("--")]
    unknown = {(file.name, option) for file, text in texts for option in set(_OPTION.findall(text)) - all_options()}
    assert unknown == set()


@pytest.mark.parametrize(
    ("source", "unknown"),
    [
        ('fail("Create one with acp admin "\n     "enroll, or omit it.")', ["acp admin enroll"]),
        ('"""Run `acp sidecar\n    hook` first."""', ["acp sidecar hook"]),
        ('f"Run acp status --dir {directory} --missing to see it."', ["acp status --missing"]),
        ('"ExecStart=/opt/acp/bin/acp sidecar --missing"', ["acp sidecar --missing"]),
        ('"command: [acp, run, --no-sandbox]"', ["acp run"]),
        ('f"{acp} missing; acp show $(cat id) --missing"', ["acp missing", "acp show --missing"]),
        ("x = 1  # See acp missing.", ["acp missing"]),
        ('"acp-harness missing; acp audit missing"', ["acp-harness missing", "acp audit missing"]),
        ('"Run acp sidecar and acp supervise --agent a -- ls --all. Then use --other."', []),
    ],
)
def test_command_check_finds_unknown_names_across_lines_and_in_sentences(source: str, unknown: list[str]) -> None:
    assert [name for text in python_texts(source) for name in unknown_commands(text)] == unknown
