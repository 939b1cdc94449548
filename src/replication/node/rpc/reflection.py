"""The lookup of symbols for gRPC server reflection, with which tools such as grpcurl discover the API."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor

_POOL: Final[Any] = descriptor_pool.Default()

_MEMBERS: Final = (
    (_POOL.FindServiceByName, "methods_by_name"),
    (_POOL.FindMessageTypeByName, "fields_by_name"),
    (_POOL.FindMessageTypeByName, "oneofs_by_name"),
    (_POOL.FindMessageTypeByName, "enum_values_by_name"),  # Protobuf names a value as a sibling of its enum,
    (_POOL.FindEnumTypeByName, "values_by_name"),  # and grpcurl names it as a member.
)
"""For each kind of member, the function that finds its parent, and the parent's attribute that lists the members."""


class SymbolPool:
    """Protobuf's default descriptor pool, extended to find the members of services, messages and enums.

    A reflection client may ask for any fully qualified name, but each protobuf backend finds only some kinds of
    members, and none finds a method. The class wraps the pool because the native backend's pool cannot be subclassed.
    """

    def FindFileContainingSymbol(self, symbol: str) -> FileDescriptor:  # noqa: N802  # the name in DescriptorPool
        """Return the file that declares a fully qualified name, or raise `KeyError` if no file does."""
        parent, _, member = symbol.rpartition(".")
        is_member = False
        for find, members in _MEMBERS:
            with suppress(KeyError):
                is_member |= member in getattr(find(parent), members)
        file: FileDescriptor = _POOL.FindFileContainingSymbol(parent if is_member else symbol)
        return file

    def __getattr__(self, name: str) -> Any:
        return getattr(_POOL, name)
