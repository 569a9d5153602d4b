"""The toolkit's own calls among those of a class, and encoded calls as plain values and as text."""

from __future__ import annotations

from collections.abc import Container
from typing import Any, Final

from ..._encoding import cbor
from ..._encoding.method_calls import method_in, without_unset
from ..._encoding.plain import CBOR_DEPTH, Problem, unwrap

OWN_PREFIX: Final = "_zconsensus_"
"""Begins the names of the commands and queries that every class has for the toolkit's own use."""
_SHOWN_BYTES: Final = 1024
"""Longer calls are not decoded, because their text is made on the event loop."""


def call_text(call: bytes, hidden: Container[str] = ()) -> str:
    """Return a stored call with plain values for its arguments, or with their size if they are large.

    :param hidden: the names of the arguments whose values are left out.
    """
    if len(call) > _SHOWN_BYTES:
        return f"{method_in(call)}(<{len(call):,} bytes>)"
    [(name, arguments)] = without_types(call).items()
    listed = ", ".join(f"{key}=..." if key in hidden else f"{key}={value!r}" for key, value in arguments.items())
    return f"{name}({listed})"


def without_types(data: bytes) -> Any:
    """Decode a call or a result without its class. An object is a dict.

    A dict is not hashable, so a value with an object as a key or in a set is returned in its wire form.
    """
    wire = cbor.loads(without_unset(data), max_depth=CBOR_DEPTH)
    try:
        return unwrap(wire)
    except Problem:
        return wire
