"""Parse the Markdown pages of the documentation."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "deploy" / "docs"
SITE_PAGES = sorted(DOCS.rglob("*.md"))
ALL_PAGES = [ROOT / "README.md", *sorted((ROOT / ".github").glob("*.md")), *SITE_PAGES]


def page_id(page: Path) -> str:
    """Return a short name of a page, for test IDs."""
    return str(page.relative_to(DOCS if page.is_relative_to(DOCS) else ROOT))


@cache
def tokens(page: Path) -> list[Token]:
    """Return the block tokens of a page, each followed by its inline tokens."""
    blocks = MarkdownIt("commonmark").enable("table").parse(page.read_text(encoding="utf-8"))
    return [token for block in blocks for token in (block, *(block.children or ()))]


def code_blocks(page: Path) -> Iterator[tuple[str, str]]:
    """Yield the info string, which begins with the language, and the content of each code block."""
    for token in tokens(page):
        if token.type in ("fence", "code_block"):
            yield token.info, token.content


def code_spans(page: Path) -> Iterator[str]:
    """Yield the content of each inline code span."""
    return (token.content for token in tokens(page) if token.type == "code_inline")


def links(page: Path) -> Iterator[str]:
    """Yield the destination of each link and image."""
    for token in tokens(page):
        if token.type in ("link_open", "image"):
            yield str(token.attrs.get("href") or token.attrs["src"])
        elif token.type in ("html_block", "html_inline"):
            yield from re.findall(r'(?:href|src|srcset)="([^"]+)"', token.content)


@cache
def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the headings of a page."""
    page_tokens = tokens(page)
    headings = [page_tokens[index + 1] for index, token in enumerate(page_tokens) if token.type == "heading_open"]
    texts = ["".join(child.content for child in heading.children or ()) for heading in headings]
    return {re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-") for text in texts}
