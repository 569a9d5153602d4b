"""Parses and renders ordinary requests and answers in one step each.

twisted.web takes them apart line by line, which costs more than everything else that a node does for a small read. What
is ordinary is decided strictly: whatever else HTTP allows is left to twisted.web.

A C parser (httptools) calls back into Python for each header. This module caches parsed headers instead, because
clients repeat them. That takes a third of the time.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from time import time
from typing import Final, NamedTuple

from twisted.web.http import RESPONSES, datetimeToString
from twisted.web.server import version

from ...web import HttpResponse

__all__ = ["HOST", "ParsedRequest", "parse_request", "render_answer"]

HOST: Final = rb"(?:\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._~!$&'()*+,;=%-]*)(?::[0-9]*)?"
"""The value of a Host header."""
_LINE: Final = re.compile(rb"([A-Z]+) (/[!-~]*) HTTP/1\.1\r\n", re.ASCII)
_HEADERS: Final = re.compile(rb"(?:[!#$%&'*+\-.^_`|~0-9A-Za-z]++:[^\0\r\n]*+\r\n)++")
_HOST: Final = re.compile(HOST)
_LENGTH: Final = re.compile(rb"[0-9]{1,15}", re.ASCII)
_LONGEST_HEAD: Final = 8 << 10
"""Bytes of a request line and headers, half of what twisted.web takes."""
_MOST_HEADERS: Final = 100
_BODILESS: Final = frozenset({b"GET", b"DELETE"})
_SPECIAL: Final = frozenset({b"transfer-encoding", b"expect", b"upgrade"})
_MOST_KNOWN: Final = 4
_LONGEST_KNOWN: Final = 1 << 10


class ParsedRequest(NamedTuple):
    """A complete request without its body."""

    method: bytes
    target: bytes
    """The raw path with its query."""
    headers: HeaderValues
    begin: int
    """Where the body begins."""
    end: int
    """Where the next request begins."""


class HeaderValues(dict[bytes, bytes]):
    """Headers by their name in lower case. None comes twice."""

    def all(self, name: bytes) -> Sequence[bytes]:
        """Return all values of a header."""
        value = self.get(name.lower())
        return () if value is None else (value,)


KnownHeaders = dict[bytes, tuple[HeaderValues, int]]
"""Blocks of headers that :func:`parse_request` has parsed. Most clients send the same ones with each request. They can
have secrets, so keep this no longer than the connection."""


def parse_request(data: bytes, known: KnownHeaders) -> ParsedRequest | None:
    """Parse the request with which ``data`` begins. Return None unless its head is complete and ordinary."""
    line = _LINE.match(data)
    if line is None:
        return None
    begin = line.end()
    end = data.find(b"\r\n\r\n", begin, _LONGEST_HEAD) + 2
    block = data[begin:end]  # empty if the end is not found
    parsed = known.get(block)
    if parsed is None:
        parsed = _parse_headers(block)
        if parsed is None:
            return None
        if len(known) >= _MOST_KNOWN:
            known.clear()
        if len(block) <= _LONGEST_KNOWN:
            known[block] = parsed
    headers, length = parsed
    method, target = line.groups()
    if method not in _BODILESS and b"content-length" not in headers:
        return None
    return ParsedRequest(method, target, headers, end + 2, end + 2 + length)


def _parse_headers(block: bytes) -> tuple[HeaderValues, int] | None:
    """Return the headers and the length of the body, or None if they are not ordinary."""
    if _HEADERS.fullmatch(block) is None:
        return None
    lines = block[:-2].split(b"\r\n")
    headers = HeaderValues()
    for line in lines:
        name, _, value = line.partition(b":")
        headers[name.lower()] = value.strip(b" \t")
    if not len(headers) == len(lines) <= _MOST_HEADERS or not _SPECIAL.isdisjoint(headers):
        return None
    length = headers.get(b"content-length", b"0")
    connection = headers.get(b"connection", b"keep-alive")
    ordinary = (
        _HOST.fullmatch(headers.get(b"host", b"/"))
        and _LENGTH.fullmatch(length)
        and connection.lower() == b"keep-alive"
    )
    return (headers, int(length)) if ordinary else None


def render_answer(answer: HttpResponse) -> bytes:
    """Return an answer with the headers that twisted.web would send."""
    status, headers, body = answer
    return b"%bContent-Length: %d\r\n%b\r\n%b" % (_beginning(status, int(time())), len(body), headers, body)


@lru_cache(16)
def _beginning(status: int, _second: int) -> bytes:
    """Return the status line and the headers that all answers have."""
    reason = RESPONSES.get(status, b"Unknown Status")
    return b"HTTP/1.1 %d %b\r\nServer: %b\r\nDate: %b\r\n" % (status, reason, version, datetimeToString())
