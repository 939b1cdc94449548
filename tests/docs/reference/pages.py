"""The list of generated pages."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from tests.docs.pages import DOCS
from tests.docs.reference import cli, configuration, errors, grpc_api, metrics, python_api
from tests.harness.fault_reference import render_reference as render_fault_scenarios

HEADER = "<!-- Generated from the code by `make generate`. Do not edit. -->"

RENDERERS: dict[str, Callable[[], Iterator[str]]] = {
    "cli.md": cli.render,
    "configuration.md": configuration.render,
    "policy-variables.md": configuration.render_policy_variables,
    "python-api.md": python_api.render,
    "consensus-api.md": python_api.render_consensus,
    "grpc-api.md": grpc_api.render,
    "errors.md": errors.render,
    "metrics.md": metrics.render,
    "fault-scenarios.md": lambda: iter([render_fault_scenarios().strip()]),
}
"""For each page, the function that yields its paragraphs."""


def render_all() -> dict[Path, str]:
    """Return the path and the current text of every generated page."""
    texts = {name: "\n\n".join([*render(), HEADER]) for name, render in RENDERERS.items()}
    texts["policy.schema.json"] = json.dumps(configuration.policy_schema(), indent=2)
    return {DOCS / "reference" / name: f"{text}\n" for name, text in texts.items()}


def stale_pages(pages: Mapping[Path, str]) -> list[Path]:
    """Return the pages whose files are missing or differ from the given text."""
    return [path for path, text in pages.items() if not path.exists() or path.read_text(encoding="utf-8") != text]
