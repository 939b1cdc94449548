"""Every format that is signed, sent or stored, pinned in tests/vectors/formats.txt.

The file has each tag, field, type, bound and default, and no name of a class. Renaming a class leaves it unchanged;
anything that would change which bytes are written or accepted shows as a difference. If that is intended, run
`make generate`. Released formats may only grow (see tests/integration/test_releases.py), and those of the nodes may do
so only with a new protocol version.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from dataclasses import make_dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, get_args, get_origin

import pytest
from msgspec import NODEFAULT, defstruct, inspect, structs

import replication
from replication._util.codec import CanonicalStruct, Number, TaggedStruct, encode, type_tag
from replication._util.limits import PROTOCOL_VERSION
from replication.protocol.verify.genesis_file import load_genesis

FILE = Path(__file__).parents[3] / "vectors" / "formats.txt"
RELEASES = FILE.with_name("releases")

NODE_PACKAGES = ("replication.protocol.", "replication.api.", "replication.node.")
"""The packages that define what voters sign, or hash into something that they sign, such as a checkpoint's state."""


def product_types() -> list[type[CanonicalStruct]]:
    """All subclasses of `CanonicalStruct` in the product, in whichever package."""
    root = Path(replication.__file__).parent
    for path in root.rglob("*.py"):
        if re.search(r"^class \w+\([^)]*frozen=True", path.read_text(encoding="utf-8"), re.MULTILINE):
            import_module(".".join(path.relative_to(root.parent).with_suffix("").parts))
    classes = CanonicalStruct.__subclasses__()
    for kind in classes:
        classes += kind.__subclasses__()
    return [kind for kind in classes if kind.__module__.startswith("replication.")]


def formats(*kinds: Any) -> str:
    """Describe these types and all nested object types, one paragraph each."""
    paragraphs: set[str] = set()
    for info in inspect.multi_type_info(kinds):
        describe(info, paragraphs)
    return "\n".join(sorted(paragraphs))


def describe(info: Any, paragraphs: set[str]) -> str:
    """Return a short name for a type, and add a paragraph for each object type."""
    match info:
        case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType():
            name = getattr(info, "tag", None) or f"{{{','.join(item.encode_name for item in info.fields[:2])}}}"
            if arguments := get_args(info.cls):
                name += describe(inspect.multi_type_info(arguments), paragraphs)
            kind: Any = get_origin(info.cls) or info.cls
            omits = isinstance(info, inspect.StructType) and kind.__struct_config__.omit_defaults
            fields = (
                f"  {item.encode_name}: {describe(item.type, paragraphs)}{default(item)}\n" for item in info.fields
            )
            paragraphs.add(f"{name}{'' if omits else ', with defaults written out'}\n{''.join(fields)}")
            return name
        case inspect.UnionType():
            return " | ".join(sorted(describe(item, paragraphs) for item in info.types))
        case inspect.EnumType():
            return " | ".join(repr(voter.value) for voter in info.cls)
        case inspect.CustomType():
            return info.cls.__name__
        case inspect.Type():
            given = [
                ("" if key.endswith("_type") else f"{key}=") + describe(value, paragraphs)
                for key, value in structs.asdict(info).items()
                if value is not None
            ]
            return type(info).__name__.removesuffix("Type").lower() + (f"({', '.join(given)})" if given else "")
        case tuple():
            return f"[{', '.join(describe(item, paragraphs) for item in info)}]"
    return str(info)


def default(field: inspect.Field) -> str:
    value = field.default if field.default_factory is NODEFAULT else field.default_factory()
    if value is NODEFAULT:
        return "" if field.required else " = unset"
    return f" = {encode(value).decode()}"


def test_wire_formats_match_golden_file(check_golden_file: Callable[[Path, str], None]) -> None:
    check_golden_file(FILE, formats(*product_types()))


@pytest.mark.parametrize("release", sorted(RELEASES.iterdir()), ids=lambda release: release.name)
def test_signed_format_that_differs_from_a_release_has_a_newer_protocol_version(release: Path) -> None:
    """Even an optional field needs a version, because the old nodes of a rolling upgrade cannot parse it."""
    released = (release / "formats.txt").read_text(encoding="utf-8").strip().split("\n\n")
    current = formats(*(kind for kind in product_types() if kind.__module__.startswith(NODE_PACKAGES)))
    changed = [paragraph for paragraph in current.strip().split("\n\n") if paragraph not in released]
    version = load_genesis(release / "genesis.json").epoch.rules.protocol_version
    assert not changed or version < PROTOCOL_VERSION, "raise PROTOCOL_VERSION, and enable the change with that version"


def test_wire_format_type_tags_are_unique() -> None:
    """A class without its own tag inherits one, which then occurs twice."""
    tags = Counter(type_tag(kind) for kind in product_types() if issubclass(kind, TaggedStruct))
    assert [tag for tag, count in tags.items() if count > 1] == []


def example(name: str = "Seat", tag: str = "seat", field: str = "weight", kind: Any = int, value: int = 1) -> str:
    inner = make_dataclass(f"Inner{name}", [(field, kind, value)], frozen=True)
    return formats(defstruct(name, [("holder", inner, inner())], bases=(TaggedStruct,), tag=tag))


def test_format_description_after_class_rename_is_unchanged() -> None:
    assert example(name="Chair") == example()


@pytest.mark.parametrize("change", [{"tag": "chair"}, {"field": "mass"}, {"kind": Number}, {"value": 2}], ids=str)
def test_format_description_after_tag_or_nested_field_change_differs(change: dict[str, Any]) -> None:
    assert example(**change) != example()
