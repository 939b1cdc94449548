"""The reference of the gRPC API, from the comments in `api.proto`."""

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


def _compile() -> FileDescriptorProto:
    """Compile api.proto with its comments, which the generated Python code omits."""
    with TemporaryDirectory() as directory:
        output = Path(directory) / "api.pb"
        arguments = [f"-I{ROOT / 'proto'}", "--include_source_info", f"-o{output}", "replication/v1/api.proto"]
        if protoc.main(["protoc", *arguments]):
            raise ValueError("protoc cannot compile api.proto")
        return FileDescriptorSet.FromString(output.read_bytes()).file[0]


def render() -> Iterator[str]:
    """Yield the paragraphs of the page."""
    file = _compile()
    comments = {
        tuple(location.path): textwrap.dedent(location.leading_comments or location.trailing_comments).strip()
        for location in file.source_code_info.location
    }
    yield "# gRPC API"
    yield required(comments[FileDescriptorProto.SYNTAX_FIELD_NUMBER,], "api.proto")
    yield (
        f"The package is `{file.package}`, and the definitions are in `proto/{file.name}`. "
        "[The gRPC guide](../guides/grpc.md) shows how to connect."
    )
    yield "## Services"
    for index, service in enumerate(file.service):
        path = (FileDescriptorProto.SERVICE_FIELD_NUMBER, index)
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
    for index, message in sorted(enumerate(file.message_type), key=lambda item: item[1].name):
        path = (FileDescriptorProto.MESSAGE_TYPE_FIELD_NUMBER, index)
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
    for index, enum in sorted(enumerate(file.enum_type), key=lambda item: item[1].name):
        path = (FileDescriptorProto.ENUM_TYPE_FIELD_NUMBER, index)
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
