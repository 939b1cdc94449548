"""Check that the generated reference pages match the code."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.docs.reference.markdown import definition, describe, table
from tests.docs.reference.pages import render_all, stale_pages

from replication.cli.common.main import ExitCode


@pytest.mark.slow
def test_reference_pages_match_code() -> None:
    assert stale_pages(render_all()) == [], "Run `make generate`."


def test_staleness_check_detects_missing_and_outdated_pages(tmp_path: Path) -> None:
    (tmp_path / "current.md").write_text("text")
    (tmp_path / "outdated.md").write_text("old text")
    pages = {tmp_path / name: "text" for name in ("current.md", "outdated.md", "missing.md")}
    assert [path.name for path in stale_pages(pages)] == ["outdated.md", "missing.md"]


@pytest.mark.slow
def test_reference_generation_fails_if_docstring_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(definition("replication.cli.common.main.ExitCode.OK"), "docstring", None)
    with pytest.raises(ValueError, match=r"ExitCode\.OK"):
        describe(ExitCode, "OK")


def test_table_cell_with_pipe_stays_in_one_column() -> None:
    assert table(("Type",), [("`int | None`, a | b",)]).splitlines()[-1].count("|") == 2
