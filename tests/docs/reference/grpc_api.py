"""The reference of the gRPC API, from the comments in `proto/`."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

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
from tests.docs.reference.markdown import required, table

_FILES = [f"replication/v1/{name}.proto" for name in ("common", "voting", "audit", "permit", "cluster")]
"""The files of the client API, in the order of the page. The first file has the introduction."""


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
    yield "# gRPC API"
    yield required(comments[_FILES[0], FileDescriptorProto.SYNTAX_FIELD_NUMBER], _FILES[0])
    yield (
        f"The package is `{files[0].package}`, and the files are in `proto/replication/v1/`. "
        "[The gRPC guide](../guides/grpc.md) shows how to connect."
    )
    yield "## Services"
    services = [(file.name, index, service) for file in files for index, service in enumerate(file.service)]
    for name, index, service in services:
        path = (name, FileDescriptorProto.SERVICE_FIELD_NUMBER, index)
        yield f"### {service.name}"
        yield required(comments[path], service.name)
        methods = [
            (
                f"`{method.name}`",
                "stream of " * method.client_streaming + _link(method.input_type),
                "stream of " * method.server_streaming + _link(method.output_type),
                required(comments[*path, ServiceDescriptorProto.METHOD_FIELD_NUMBER, number], method.name),
            )
            for number, method in enumerate(service.method)
        ]
        yield table(("Method", "Request", "Response", "Description"), methods)
    yield "## Messages"
    messages = [(file.name, index, message) for file in files for index, message in enumerate(file.message_type)]
    for name, index, message in sorted(messages, key=lambda item: item[2].name):
        path = (name, FileDescriptorProto.MESSAGE_TYPE_FIELD_NUMBER, index)
        yield f"### {message.name}"
        yield required(comments[path], message.name)
        fields = [
            (
                f"`{field.name}`",
                _field_type(field),
                required(comments[*path, DescriptorProto.FIELD_FIELD_NUMBER, number], f"{message.name}.{field.name}"),
            )
            for number, field in enumerate(message.field)
        ]
        if fields:
            yield table(("Field", "Type", "Description"), fields)
    yield "## Enums"
    enums = [(file.name, index, enum) for file in files for index, enum in enumerate(file.enum_type)]
    for name, index, enum in sorted(enums, key=lambda item: item[2].name):
        path = (name, FileDescriptorProto.ENUM_TYPE_FIELD_NUMBER, index)
        yield f"### {enum.name}"
        yield required(comments[path], enum.name)
        values = [
            (f"`{value.name}`", required(comments[*path, EnumDescriptorProto.VALUE_FIELD_NUMBER, number], value.name))
            for number, value in enumerate(enum.value)
            if value.number != 0
        ]
        yield table(("Value", "Description"), values)


def _link(type_name: str) -> str:
    name = type_name.rpartition(".")[2]
    return f"[{name}](#{name.lower()})"


def _field_type(field: FieldDescriptorProto) -> str:
    scalar = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    label = "repeated " if field.label == FieldDescriptorProto.LABEL_REPEATED else "optional " * field.proto3_optional
    return label + (_link(field.type_name) if field.type_name else scalar)
