"""Check, without starting a cluster, that no code block of the operator guides escapes the tests that run them."""

from __future__ import annotations

from tests.docs.pages import DOCS, ROOT, code_blocks
from tests.engines.lab.guide import parse
from tests.support.admin.operator_guides import ENGINE_GUIDES, ENGINE_SECTIONS

GUIDES = DOCS / "operate"


def commands(page: str, heading: str) -> str:
    return "".join(block.code for block in parse(GUIDES / page) if block.heading == heading)


def test_guides_have_commands_only_in_sh_blocks() -> None:
    for page in GUIDES.glob("*.md"):
        assert {info.partition(" ")[0] for info, _ in code_blocks(page)} <= {"sh", "text", "ini", "toml", "yaml"}, page


def test_sections_left_to_the_engine_tests_exist_and_are_named_there() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests" / "engines").glob("test_*.py"))
    whole_guides = {page: tuple(block.heading for block in parse(GUIDES / page)) for page in ENGINE_GUIDES}
    for page, headings in (whole_guides | ENGINE_SECTIONS).items():
        for heading in headings:
            assert commands(page, heading), (page, heading)
            assert f'"{heading}"' in source, (page, heading)


def test_founding_guide_stays_short() -> None:
    assert len((GUIDES / "deploy.md").read_text(encoding="utf-8").split()) <= 800
