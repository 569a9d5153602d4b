"""Request heads, as the site's parser produces them."""

from __future__ import annotations

from zlayer_consensus._http import Head
from zlayer_consensus._http._parser import RequestParser

__all__ = ["head_for"]


def head_for(start: bytes, **headers: str) -> Head:
    """Return the head of a request whose first line begins with ``start``, such as ``GET /``."""
    fields = {"host": "127.0.0.1"} | {name.lower().replace("_", "-"): value for name, value in headers.items()}
    parser = RequestParser(None, None)
    parser.buffer += b"%b HTTP/1.1\r\n" % start
    parser.buffer += "".join(f"{name}: {value}\r\n" for name, value in fields.items()).encode() + b"\r\n"
    head = parser.read_head()
    assert head is not None
    return head
