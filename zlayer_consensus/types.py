"""The application's types: of the commands that are proposed, and of their results."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic

from typing_extensions import TypeForm, TypeVar

from ._encoding._cbor import MANY_ITEMS
from ._encoding._plain import MAX_REQUEST_DEPTH
from ._encoding.typed import Codec, Configure, codec_for
from .errors import ConversionError

__all__ = ["ConversionError", "RaftTypes", "declare_raft_types"]

Request = TypeVar("Request", default=Any)
"""The type of an application's commands."""
Response = TypeVar("Response", default=Any)
"""The type of their results."""
State = TypeVar("State", default=Any)
"""What ``read_state`` passes to its function: the state that ``apply`` changes, or the application's state machine."""


class RaftTypes(Generic[Request, Response]):
    """Converts an application's requests and responses to bytes and back. Returned by :func:`declare_raft_types`.

    A request is encoded once, by the node to which it is proposed. The same bytes go to every log, and each node
    decodes them once, when it applies the entry. A request that cannot be decoded there would stop every node. So
    encoding checks the exact type of every value, and refuses a request that would not survive a round trip. If the
    application's code takes part (hooks, ``__post_init__``, validators, converters), the request is also decoded and
    compared, which takes about three times as long.
    """

    def __init__(self, request: object, response: object, request_codec: Codec, response_codec: Codec) -> None:
        self.request = request
        self.response = response
        self.request_codec = request_codec
        self.response_codec = response_codec
        self.encode_request: Callable[[Request], bytes] = request_codec.encode
        self.decode_request: Callable[[bytes], Request] = request_codec.decode
        self.encode_response: Callable[[Response], bytes] = response_codec.encode
        self.decode_response: Callable[[bytes], Response] = response_codec.decode
        self.own_response = response_codec.copy

    def __repr__(self) -> str:
        return f"RaftTypes(request={self.request!r}, response={self.response!r})"


def declare_raft_types(
    request: TypeForm[Request] = Any, response: TypeForm[Response] = Any, *, configure: Configure | None = None
) -> RaftTypes[Request, Response]:
    """Declare the types of an application's requests and responses.

    A type is one of:

    - ``Any``, the default: plain values, which are None, bool, int, float, str, bytes,
      list, tuple, dict, set, frozenset, ``Counter``, ``deque``, ``Decimal``, ``UUID``, ``date``, ``timedelta``, and
      ``datetime`` and ``time`` without a zone or with a fixed offset from UTC.
    - ``bytes``: passed through unchanged, without CBOR. This is the fastest.
    - an attrs class, a dataclass or a named tuple, with fields of these types, of enums and ``Literal``, and of the
      containers above and ``X | None`` of them.
    - a union of such classes and of scalar types, such as ``Put | Delete | None``.

    Decoding returns the same types that were encoded. So a subclass is not accepted for its base, nor ``defaultdict``
    for a dict.

    The names of fields are part of the log's format. So is the name of a class in a union, and that of a class that is
    the whole request or response: ``Put`` can later become ``Put | Delete``. A field that has its *constant default* is
    not encoded, so adding such a field changes no encoding until it is used. A default is constant if it is a plain
    value, or an empty container from a factory. Each factory of a container is called once here, to find that out.

    A request or response other than ``bytes`` contains at most 65,536 values, keys included. Containers and classes
    are nested at most 40 deep in a request, and 64 deep in a response or a state. So there is room for any request in
    the upper 24 levels of a state.

    Conversion is strict in both directions: nothing is coerced, and an unknown or missing field raises
    :class:`~zlayer_consensus.errors.ConversionError`, which names it.

    :param request: the type of the commands that are proposed.
    :param response: the type of the results that ``apply`` returns.
    :param configure: called with each ``cattrs.Converter``, to register hooks that convert further types to plain
        values and back. Changes of such a type or of its hooks are not detected.
    :raises TypeError: if a type cannot be converted; the text names the field.
    """
    return RaftTypes(
        request,
        response,
        # A forwarded request, or its response, is decoded in one turn of the event loop.
        codec_for(request, "request", max_items=MANY_ITEMS, max_depth=MAX_REQUEST_DEPTH, configure=configure),
        # The proposer may get the result itself, others a decoded copy: the order of keys must be the same.
        codec_for(response, "response", keep_order=True, max_items=MANY_ITEMS, configure=configure),
    )
