"""The references of the public Python API, from the signatures and docstrings."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import griffe
from tests.docs.reference.markdown import code_block, definition, prose, required, table

MAX_SIGNATURE_COLUMNS = 88
_STARS = {griffe.ParameterKind.var_positional: "*", griffe.ParameterKind.var_keyword: "**"}


def render() -> Iterator[str]:
    """Yield the paragraphs of the reference of the cluster's API."""
    yield "# Python API"
    yield (
        "The names on this page and those of [`replication.consensus`](consensus-api.md) are the public API. Every "
        "other module is internal and can change in any release. The values that `Client` returns have the same fields "
        "as the [gRPC messages](grpc-api.md#messages) of the same name. `replication` also exports `AgentStatus`, and "
        "`replication.errors` also exports the client's exceptions."
    )
    integrations = [
        module.path for module in definition("agent_consensus.integrations").modules.values() if module.exports
    ]
    cluster = ["replication", "replication.policy", "replication.testing", "replication.verify", "replication.errors"]
    for path in ["agent_consensus", *sorted(integrations), "agent_consensus.errors", *cluster]:
        yield f"## `{path}`"
        yield from _members(path)


def render_consensus() -> Iterator[str]:
    """Yield the paragraphs of the reference of the in-process library."""
    yield "# In-process library API"
    yield (
        "These names and their members never change. [Use the in-process library](../guides/library.md) is the "
        "tutorial, and the exceptions are in [`replication.errors`](python-api.md#replicationerrors)."
    )
    yield "## `replication.consensus`"
    yield from _members("replication.consensus")


def _members(module: str) -> Iterator[str]:
    for name in sorted(map(str, definition(module).exports)):
        if name.startswith("_"):
            continue
        member = definition(f"{module}.{name}")
        if member.package.name != module.partition(".")[0]:
            continue  # The name is documented with the client, which defines it.
        if module == "replication" and name in definition("agent_consensus").exports:
            name = f"{module}.{name}"  # The client has another class of this name.
        yield f"### `{name}`"
        if member.is_function:
            yield _signature(name, member)
        elif module.endswith(".errors"):
            yield f"Derives from {', '.join(f'`{base}`' for base in member.bases)}."
        yield from _docstring(member)
        if member.is_class:
            yield from _class_members(member)


def _class_members(owner: Any) -> Iterator[str]:
    # The members of a public base class are documented once, on that class.
    members = owner.members if owner.module.name == "errors" or owner.name == "InProcessClient" else owner.all_members
    public = {
        name: member.final_target if member.is_alias else member
        for name, member in members.items()
        if not name.startswith("_") and member.docstring
    }
    attributes = [
        (f"`{name}`", f"`{member.annotation or member.value}`", prose(member.docstring.value))
        for name, member in public.items()
        if member.is_attribute
    ]
    if attributes:
        yield table(("Attribute", "Type or value", "Description"), attributes)
    # `Client` wraps the methods of `AsyncClient` instead of repeating their docstrings.
    wrappers = [name for name, member in members.items() if "(AsyncClient." in str(getattr(member, "value", ""))]
    if wrappers:
        links = [f"[`{name}`](#asyncclient{name})" for name in wrappers if name in _documented("AsyncClient")]
        yield f"Blocking versions of these `AsyncClient` methods: {', '.join(links)}."
    constructor = members.get("__init__")
    if constructor is not None and constructor.docstring:
        yield f"#### `{owner.name}()`"
        yield _signature(owner.name, constructor)
        yield from _docstring(constructor)
    for name, member in public.items():
        if member.is_function:
            yield f"#### `{owner.name}.{name}`"
            yield _signature(name, member)
            yield from _docstring(member)


def _documented(class_name: str) -> set[str]:
    return {name for name, member in definition(f"replication.{class_name}").members.items() if member.docstring}


def _signature(name: str, function: Any) -> str:
    parameters: list[str] = []
    for parameter in function.parameters:
        if parameter.name in ("self", "cls"):
            continue
        if parameter.kind is griffe.ParameterKind.keyword_only and not any(text[0] == "*" for text in parameters):
            parameters.append("*")
        stars = _STARS.get(parameter.kind, "")
        default = f" = {parameter.default}" if parameter.default is not None and not stars else ""
        parameters.append(f"{stars}{parameter.name}: {parameter.annotation}{default}")
    prefix = "@classmethod\n" * ("classmethod" in function.labels) + "async " * ("async" in function.labels)
    suffix = "" if function.name == "__init__" else f" -> {function.returns}"
    text = f"{name}({', '.join(parameters)}){suffix}"
    if len(text) > MAX_SIGNATURE_COLUMNS:
        text = f"{name}(\n" + "".join(f"    {parameter},\n" for parameter in parameters) + f"){suffix}"
    return code_block("py", f"{prefix}def {text}" if suffix else text)


def _docstring(member: Any) -> Iterator[str]:
    required(member.docstring and member.docstring.value, member.path)
    options: dict[str, Any] = {"warnings": False, "returns_multiple_items": False, "returns_named_value": False}
    for section in member.docstring.parse("google", **options):
        kind = section.kind.value
        if kind == "text":
            yield prose(section.value)
        elif kind == "admonition":
            yield f"**{section.title}**"
            yield prose(section.value.description)
        elif kind in ("returns", "yields"):
            yield f"**{kind.capitalize()}:** {prose(section.value[0].description)}"
        else:
            yield f"**{kind.capitalize()}**"
            items = [
                (getattr(item, "name", None) or item.annotation, prose(item.description).replace("\n", "\n    "))
                for item in section.value
            ]
            yield "\n".join(f"- `{name}`: {description}" for name, description in items)
