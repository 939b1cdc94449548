"""Validation of events against the published OCSF schema."""

from __future__ import annotations

from functools import cache
from typing import Any

from jsonschema import Draft202012Validator  # type: ignore[import-untyped]
from ocsf_json_schema import OcsfJsonSchemaEmbedded, get_ocsf_schema

OTHER = 99

_schema = cache(get_ocsf_schema)


@cache
def _validator(version: str, class_name: str, profiles: tuple[str, ...]) -> Any:
    return Draft202012Validator(OcsfJsonSchemaEmbedded(_schema(version)).get_class_schema(class_name, list(profiles)))


def validate_event(event: dict[str, Any]) -> None:
    """Assert that an event is valid for its own version, class and profiles, and that its captions match its IDs."""
    version = event["metadata"]["version"]
    classes = _schema(version)["classes"]
    (name,) = (name for name, definition in classes.items() if definition["uid"] == event["class_uid"])
    errors = _validator(version, name, tuple(event["metadata"]["profiles"])).iter_errors(event)
    assert [f"{error.json_path}: {error.message}" for error in errors] == []
    assert event["type_uid"] == 100 * event["class_uid"] + event["activity_id"]
    for key, value in event.items():
        attribute = classes[name]["attributes"][key]
        assert "@deprecated" not in attribute, key
        if "enum" in attribute and value != OTHER:
            assert event[attribute["sibling"]] == attribute["enum"][str(value)]["caption"], key
