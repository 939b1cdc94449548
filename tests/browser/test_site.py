"""Build the documentation site, and read and search it in Chromium."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Page, expect
from tests.docs.pages import DOCS, SITE_PAGES, page_id, tokens

SEARCHES = {
    "LangGraph": "agents/python",
    "protect LangGraph agent": "agents/python",
    "two approvers": "agents/approvals",
    "human in the loop": "agents/approvals",
    "cluster down": "operate/troubleshooting",
    "upgrade": "operate/upgrade",
    "detection accuracy": "concepts/measurements",
    "false positive": "agents/false-positives",
    "uninstall": "install",
}
"""What new users search for, and the page that has the whole answer."""

FAULTY_PAGES = {
    "admonition": "!!! note\n    Text.",
    "alert": "> [!NOTE]\n> Text.",
    "emphasis": "Some **text.",
    "list": "Text:\n- one\n- two",
    "table": "Text:\n| a | b |\n|---|---|\n| c | d |",
    "steps": "1. One\n\n   Text.\n\n2. Two",
    "placeholder": "Replace <name> here.",
}

RAW_MARKUP = re.compile(r"^.*(?:!!!|\[![A-Z]+\]|\*\*|`|\]\(|\|\s*-{3}|^#+ ).*$", re.M)
BLOCKS = ("ol", "ul", "li", "table")
READ_ARTICLE = """async (url) => {
  const html = await (await fetch(url)).text();
  const article = new DOMParser().parseFromString(html, "text/html").querySelector("article");
  for (const code of article.querySelectorAll("code")) code.replaceWith("code");
  const elements = [...article.querySelectorAll("*")];
  const unknown = elements.filter((element) => element instanceof HTMLUnknownElement);
  return [article.textContent, ...[elements, unknown].map((list) => list.map((element) => element.localName))];
}"""


@pytest.fixture(scope="module")
def project(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the pages, including `FAULTY_PAGES`, in `docs`, and the site in `site`."""
    directory = tmp_path_factory.mktemp("site")
    shutil.copytree(DOCS, directory / "docs")
    shutil.copy(DOCS.with_name("zensical.toml"), directory)
    for name, text in FAULTY_PAGES.items():
        (directory / "docs" / f"{name}.md").write_text(f"# Example\n\n{text}\n")
    command = [str(Path(sys.executable).with_name("zensical")), "build"]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return directory


@pytest.fixture(scope="module")
def home(browser: Browser, project: Path) -> Iterator[Page]:
    """Serve the site on loopback, and open the first page."""
    handler = partial(SimpleHTTPRequestHandler, directory=str(project / "site"))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, browser.new_context() as context:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        page = context.new_page()
        page.goto(f"http://127.0.0.1:{server.server_port}/index.html")
        yield page
        server.shutdown()


def rendering_problems(home: Page, project: Path, name: str) -> list[str]:
    """Return the raw markup that a page shows, and the differences from the way in which GitHub renders its blocks."""
    text, tags, unknown_tags = home.evaluate(READ_ARTICLE, f"{name.removesuffix('.md')}.html")
    on_site = Counter(tags)
    on_github = Counter(token.tag for token in tokens(project / "docs" / name) if token.nesting == 1)
    return [
        *RAW_MARKUP.findall(text),
        *(f"<{tag}> is not shown" for tag in unknown_tags),
        *(f"{on_site[tag]} <{tag}> instead of {on_github[tag]}" for tag in BLOCKS if on_site[tag] != on_github[tag]),
    ]


@pytest.mark.parametrize("name", [page_id(page) for page in SITE_PAGES])
def test_site_page_shows_no_raw_markup(home: Page, project: Path, name: str) -> None:
    assert rendering_problems(home, project, name) == []


@pytest.mark.parametrize("name", FAULTY_PAGES)
def test_markup_check_detects_faulty_page(home: Page, project: Path, name: str) -> None:
    assert rendering_problems(home, project, f"{name}.md")


@pytest.mark.parametrize(("query", "answer"), SEARCHES.items())
def test_site_search_lists_answer_among_first_three_results(home: Page, query: str, answer: str) -> None:
    home.reload()
    home.locator(".md-search__button").click()
    home.get_by_role("combobox").fill(query)
    results = home.locator("a[href*='?h=']")
    expect(results.first).to_be_visible()
    assert f"/{answer}.html" in [urlsplit(link.evaluate("link => link.href")).path for link in results.all()[:3]]
