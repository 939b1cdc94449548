"""The reference of the gRPC API, from the comments in `proto/`."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
    ServiceDescriptorProto,
)
from grpc_tools import protoc  # type: ignore[import-untyped]
from tests.docs.pages import ROOT
from tests.docs.reference.markdown import bullets, link, required, table

_FILES = [f"replication/v1/{name}.proto" for name in ("common", "voting", "audit", "permit", "cluster")]
"""The files of the client API, in the order of the page. The first file has the introduction."""

_INTERNAL_METHODS = frozenset({
    *("RequestPermits", "RequestApproval", "WithdrawApproval", "ProbePermit"),
    *("FindCalls", "CountVerdicts", "ProveVerdicts", "ListSeenAgents"),
})  # fmt: skip
"""The methods that the sidecar, the console and `acp` call. The page leaves their fields to `proto/`."""

MIN_TABLE_FIELDS = 4
"""A message with fewer fields gets a list, because a table would be mostly its header."""


def _compile() -> list[FileDescriptorProto]:
    """Compile the client API with its comments, which the generated Python code omits."""
    with TemporaryDirectory() as directory:
        output = Path(directory) / "api.pb"
        if protoc.main(["protoc", f"-I{ROOT / 'proto'}", "--include_source_info", f"-o{output}", *_FILES]):
            raise ValueError("protoc cannot compile the files in proto/")
        return list(FileDescriptorSet.FromString(output.read_bytes()).file)


def render() -> Iterator[str]:
    """Yield the paragraphs of the page."""
    files = _compile()
    comments = {
        (file.name, *location.path): textwrap.dedent(location.leading_comments or location.trailing_comments).strip()
        for file in files
        for location in file.source_code_info.location
    }
    messages = {
        message.name: (message, (file.name, FileDescriptorProto.MESSAGE_TYPE_FIELD_NUMBER, index))
        for file in files
        for index, message in enumerate(file.message_type)
    }
    services = [(file.name, index, service) for file in files for index, service in enumerate(file.service)]
    methods = [method for *_, service in services for method in service.method if method.name not in _INTERNAL_METHODS]
    used = [_name(kind) for method in methods for kind in (method.input_type, method.output_type)]
    for name in used:
        used += [
            kind for field in messages[name][0].field if (kind := _name(field.type_name)) in messages.keys() - used
        ]
    shown = {name for name in used if messages[name][0].field}

    def mention(type_name: str, is_stream: bool) -> str:
        name = _name(type_name)
        return "stream of " * is_stream + (link(name) if name in shown else name)

    yield "# gRPC API"
    yield (
        f"The package is `{files[0].package}`, and `python -m replication.api.proto_path` prints the include directory "
        "of its files. "
        "[The admin client guide](../cluster/admin-client.md) shows how to connect."
    )
    paths = {service.name: (name, FileDescriptorProto.SERVICE_FIELD_NUMBER, index) for name, index, service in services}
    rows = ((link(name), f"`{Path(path[0]).name}`", required(comments[path], name)) for name, path in paths.items())
    yield table(("Service", "File", "Purpose"), rows)
    yield "## Conventions"
    introduction = comments[_FILES[0], FileDescriptorProto.SYNTAX_FIELD_NUMBER]
    yield required(introduction.partition("Conventions:")[2].strip(), f"The conventions in {_FILES[0]}")
    yield "## Services"
    yield (
        "A message without a link is either empty, or used only by the sidecar, the console and `acp`. "
        "The service's file describes its fields."
    )
    for *_, service in services:
        yield f"### {service.name}"
        path = (*paths[service.name], ServiceDescriptorProto.METHOD_FIELD_NUMBER)
        calls = [
            (
                f"`{method.name}`",
                f"{mention(method.input_type, method.client_streaming)}<br>"
                f"→ {mention(method.output_type, method.server_streaming)}",
                required(comments[*path, number], method.name),
            )
            for number, method in enumerate(service.method)
        ]
        yield table(("Method", "Request and response", "Description"), calls)
    # Every message is rendered, so that a missing comment is an error even if the page omits the message.
    sections = {name: list(_message(message, where, comments)) for name, (message, where) in messages.items()}
    requests = shown & {_name(method.input_type) for method in methods}
    for heading, names in ("Requests", requests), ("Messages", shown - requests):
        yield f"## {heading}"
        for name in sorted(names):
            yield from sections[name]
    yield "## Enums"
    enums = [(file.name, index, enum) for file in files for index, enum in enumerate(file.enum_type)]
    for name, index, enum in sorted(enums, key=lambda item: item[2].name):
        where = (name, FileDescriptorProto.ENUM_TYPE_FIELD_NUMBER, index)
        yield f"### {enum.name}"
        yield required(comments[where], enum.name)
        yield bullets(
            f"`{value.name}`: {required(comments[*where, EnumDescriptorProto.VALUE_FIELD_NUMBER, number], value.name)}"
            for number, value in enumerate(enum.value)
            if value.number != 0
        )


def _message(message: DescriptorProto, path: tuple[str, int, int], comments: Mapping[Any, str]) -> Iterator[str]:
    yield f"### {message.name}"
    # The first sentence of a request's comment repeats the description of its method.
    if text := re.sub(r"\AA request (?:to|for|that) [^.]*\.\s*", "", required(comments[path], message.name)):
        yield text
    fields = [
        (
            f"`{field.name}`",
            _field_type(field),
            required(comments[*path, DescriptorProto.FIELD_FIELD_NUMBER, number], f"{message.name}.{field.name}"),
        )
        for number, field in enumerate(message.field)
    ]
    if len(fields) >= MIN_TABLE_FIELDS:
        yield table(("Field", "Type", "Description"), fields)
    else:
        yield bullets(f"{name} ({kind}): {description}" for name, kind, description in fields)


def _name(type_name: str) -> str:
    return type_name.rpartition(".")[2]


def _field_type(field: FieldDescriptorProto) -> str:
    scalar = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    label = "repeated " if field.label == FieldDescriptorProto.LABEL_REPEATED else "optional " * field.proto3_optional
    return label + (link(_name(field.type_name)) if field.type_name else scalar)
