"""Check that the links, paths and test names in the documentation refer to things that exist."""

from __future__ import annotations

import re
import tomllib
from functools import cache
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
import yaml
from tests.docs.pages import ALL_PAGES, DOCS, ROOT, SITE_PAGES, anchors, code_spans, links, page_id

each_page = pytest.mark.parametrize("page", ALL_PAGES, ids=page_id)


def is_broken(link: str, page: Path) -> bool:
    """Return whether a relative link names a missing file or heading. External links are not fetched."""
    url = urlsplit(link)
    if url.scheme:
        return False
    target = (page.parent / unquote(url.path)).resolve() if url.path else page
    if not target.exists() or (page.is_relative_to(DOCS) and not target.is_relative_to(DOCS)):
        return True
    return bool(url.fragment) and url.fragment not in anchors(target)


@each_page
def test_page_has_no_broken_links(page: Path) -> None:
    assert [link for link in links(page) if is_broken(link, page)] == []


@pytest.mark.parametrize("link", ["missing.md", "reference/glossary.md#missing", "#missing", "../../README.md"])
def test_link_check_detects_broken_links(link: str) -> None:
    assert is_broken(link, DOCS / "index.md")


def test_site_navigation_lists_every_page() -> None:
    navigation = tomllib.loads((ROOT / "deploy" / "zensical.toml").read_text(encoding="utf-8"))["project"]["nav"]
    sections = [pages for section in navigation for pages in section.values()]
    listed = [name for pages in sections for name in ([pages] if isinstance(pages, str) else pages)]
    assert sorted(listed) == sorted(map(page_id, SITE_PAGES))


def decides_literal_proposal(text: str) -> list[str]:
    """Return the commands and calls in a text that vote on, close or confirm a proposal with a fixed number."""
    command = (
        r"\bacp (?:vote|approve|deny|grants|proposal close|proposal receipt)\b[^\n;|`]*? [\"']?(?:prop-)?\d+\b(?!-)"
    )
    call = r"\.vote\(\s*[\"']?(?:prop-)?\d+"
    return re.findall(f"{command}|{call}", text.replace("\\\n", " "))


def test_pages_and_examples_never_vote_on_a_literal_proposal_number() -> None:
    """On the reader's cluster, that number can belong to any proposal, such as a pending payment."""
    examples = [path for path in (ROOT / "deploy" / "examples").rglob("*") if path.suffix in (".py", ".mjs", ".toml")]
    found = {page_id(path): decides_literal_proposal(path.read_text(encoding="utf-8")) for path in ALL_PAGES + examples}
    assert {name: commands for name, commands in found.items() if commands} == {}


@pytest.mark.parametrize(
    ("text", "is_literal"),
    [
        ("acp vote 1 approve --node node-1 --yes", True),
        ("for n in 1 2 3; do docker compose exec node-$n acp vote prop-0001 approve; done", True),
        ("acp vote --node node-1 \\\n  'prop-0002' reject", True),
        ("acp proposal close 5", True),
        ("acp approve prop-0001 --until 30d", True),
        ("acp deny 5", True),
        ("acp grants --revoke 5", True),
        ('acp approve "$PROPOSAL" --until 2030-01-31', False),
        ('client.vote("prop-0001", "approve")', True),
        ('for n in 1 2 3; do acp vote "$PROPOSAL" approve --node node-$n; done', False),
    ],
)
def test_vote_check_detects_literal_proposal_number(text: str, is_literal: bool) -> None:
    assert bool(decides_literal_proposal(text)) == is_literal


@each_page
def test_page_names_only_existing_repository_paths(page: Path) -> None:
    paths = [span for span in code_spans(page) if re.fullmatch(r"(src|tests|deploy|proto|\.github)/[\w./@-]*", span)]
    assert [path for path in paths if not (ROOT / path).exists() and not path.startswith("deploy/site")] == []


@pytest.mark.parametrize("heading", ["## Follow one vote", "### When the coordinator dies", "## Follow one tool call"])
def test_architecture_names_only_functions_that_its_files_define(heading: str) -> None:
    section = (
        (DOCS / "concepts" / "architecture.md").read_text(encoding="utf-8").split(f"{heading}\n")[1].split("\n#")[0]
    )
    introduction, *steps = re.split(r"\n\d+\. ", section)
    assert steps
    assert len(set(re.findall(r"`(src/.+?)`", section))) <= 10
    for step in steps:
        (path,) = re.findall(r"`(src/.+?)`", step) or re.findall(r"`(src/.+?)`", introduction)
        defined = re.findall(r"(?:def|class) (\w+)", (ROOT / path).read_text(encoding="utf-8"))
        assert set(re.findall(r"`(\w+)`", step)) <= set(defined), path


@cache
def defined_tests() -> set[str]:
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("test_*.py"))
    return set(re.findall(r"def (test_\w+)\(", source))


def test_compliance_mapping_names_only_existing_tests() -> None:
    named = {span for span in code_spans(DOCS / "reference" / "compliance.md") if span.startswith("test_")}
    assert len(named) > 30
    assert named - defined_tests() == set()


def test_alerts_link_only_to_existing_runbook_sections() -> None:
    (group,) = yaml.safe_load((ROOT / "deploy/helm/agent-consensus/files/alerts.yaml").read_text(encoding="utf-8"))[
        "groups"
    ]
    runbooks = " ".join(rule["annotations"]["runbook"] for rule in group["rules"] if "alert" in rule)
    destinations = re.findall(r"deploy/[\w/.#-]*\w", runbooks)
    assert len(destinations) > 5
    assert [link for link in destinations if is_broken(link, ROOT / "README.md")] == []
