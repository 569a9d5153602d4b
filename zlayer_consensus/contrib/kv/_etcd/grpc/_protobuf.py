"""The protobuf form of requests and responses.

The classes of protobuf are built from the declarations of the messages. Generated code would work only with certain
versions of protobuf. A ``oneof`` needs no declaration, since it looks like its single fields on the wire.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import IntEnum
from functools import cache
from typing import Any, Final, TypeVar

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass
from msgspec import Struct

from .....errors import RequestRefused
from ..._model import MAX_TXN_TOTAL
from .._errors import Code
from ..requests import Field, fields_of, invalid
from ..responses import Unsigned
from ._call import GrpcError

_Request = TypeVar("_Request", bound=Struct)

_MAX_ITEMS: Final = MAX_TXN_TOTAL
"""Maximum number of items in all lists of a request. Converting a million empty ones would block the event loop."""
_SCALARS: Final[dict[object, FieldDescriptorProto.Type.ValueType]] = {
    bytes: FieldDescriptorProto.TYPE_BYTES,
    str: FieldDescriptorProto.TYPE_STRING,
    bool: FieldDescriptorProto.TYPE_BOOL,
    int: FieldDescriptorProto.TYPE_INT64,
    Unsigned: FieldDescriptorProto.TYPE_UINT64,
}


@cache
def message_class(root: type) -> type[Message]:
    """Return protobuf's class for a request or a response."""
    file = FileDescriptorProto(name="etcd.proto", syntax="proto3")
    messages = [root]
    for message in messages:  # the list grows during the loop
        fields = file.message_type.add(name=message.__name__).field
        for name, number, kind, is_repeated in fields_of(message):
            field = fields.add(name=name, number=number)
            field.label = field.LABEL_REPEATED if is_repeated else field.LABEL_OPTIONAL
            if kind in _SCALARS or issubclass(kind, IntEnum):
                field.type = _SCALARS.get(kind, field.TYPE_INT32)
            else:
                field.type = field.TYPE_MESSAGE
                field.type_name = f".{kind.__name__}"
                if kind not in messages:
                    messages.append(kind)
    pool = DescriptorPool()
    pool.Add(file)
    return GetMessageClass(pool.FindMessageTypeByName(root.__name__))


def encode(kind: type, response: Mapping[str, object]) -> bytes:
    """Return the bytes of a response. Concatenated messages are one message, in which their lists are joined."""
    return message_class(kind)(**response).SerializeToString()


def decode(kind: type[_Request], data: bytes) -> _Request:
    """Return the request in a message.

    :raises GrpcError: if the message is malformed.
    :raises RequestRefused: if it has too many items, or an unknown member of an enum.
    """
    try:
        message = message_class(kind).FromString(data)
    except DecodeError as error:
        raise GrpcError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}") from None
    return _request(kind, message, iter(range(_MAX_ITEMS)))


def _request(kind: type[_Request], message: Message, budget: Iterator[int]) -> _Request:
    declared = fields_of(kind)
    values = {}
    for descriptor, value in message.ListFields():
        field = declared[descriptor.index]
        values[field.name] = _items(field, value, budget) if field.is_repeated else _value(field, value, budget)
    return kind(**values)


def _items(field: Field, values: Any, budget: Iterator[int]) -> tuple[Any, ...]:
    items = tuple(_value(field, value, budget) for value, _ in zip(values, budget, strict=False))
    if len(items) < len(values):
        raise RequestRefused("too_many_operations", f"the lists of a request have at most {_MAX_ITEMS} items together")
    return items


def _value(field: Field, value: Any, budget: Iterator[int]) -> Any:
    if field.kind in _SCALARS:
        return value
    if isinstance(value, Message):
        return _request(field.kind, value, budget)
    try:
        return field.kind(value)
    except ValueError:
        raise invalid(field.name, f"must be one of {', '.join(field.kind.__members__)}") from None
