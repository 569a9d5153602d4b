"""Refuses cross-site requests from browsers (CSRF and DNS rebinding).

A browser that can reach the node sends whatever any page on the internet asks for. These rules are independent of the
HTTP library, and apply to every request, including the application's own paths.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Address
from typing import Any

from ...._calls.protocol import CONTENT_TYPE
from ...._http import ApiError, Head
from ....node import ConsensusNode


class BrowserRules:
    """Decides from method, path and headers whether a foreign web page may have caused a request.

    :param node: provides the members' host names.
    :param allowed_hosts: other DNS names at which clients reach this node.
    """

    def __init__(self, node: ConsensusNode, allowed_hosts: Iterable[str] = ()) -> None:
        self._node = node
        machine = socket.gethostname()
        names = ("localhost", machine, machine.partition(".")[0], *allowed_hosts)
        self._hosts = frozenset(map(_normal, names))

    def check(self, head: Head, for_members_pages: bool) -> None:
        """Check a request.

        :param for_members_pages: whether the web pages of other members may send it.
        :raises ApiError: 421, 403 or 415.
        """
        header = head.header
        host = header(b"host") or b""
        name = _dns_name(host)
        if name and not (name in self._hosts or name.endswith(".localhost") or name in self._member_hosts()):
            # With DNS rebinding, a page's own host name points here, and the browser treats this node as part of that
            # site.
            message = f"this node is not known as {name[:80]}; use its address, or add the name to listen.allowed_hosts"
            raise ApiError(421, "unknown_host", message)

        origin = header(b"origin")
        if for_members_pages and origin is not None and self._is_member(origin):
            return  # the page of a stopped member fails over to this node
        if origin is not None and origin.partition(b"://")[2].lower() != host.lower():
            raise _foreign()

        # Image requests have no Origin, but current browsers send Sec-Fetch-Site. Links to this node are allowed.
        site = header(b"sec-fetch-site")
        if site not in (None, b"same-origin", b"none") and header(b"sec-fetch-dest") != b"document":
            raise _foreign()

        # Old browsers send forms without an Origin, but no form has this type. PUT and DELETE need no such rule:
        # no form sends them, and for a script the browser asks with OPTIONS first (CORS), which nothing here permits.
        if head.method != b"POST":
            return

        # Clients of other systems send any content type, so outside /v1 the rule applies only to those that call
        # themselves browsers. The application's pages may have forms.
        prefix = head.segments[0]
        user_agent = header(b"user-agent") or b""
        if prefix == b"app":
            return
        if prefix != b"v1" and not user_agent.startswith(b"Mozilla/"):
            return

        wanted = CONTENT_TYPE if head.segments == (b"v1", b"calls") else "application/json"
        if _media_type(header(b"content-type")) != wanted.encode():
            message = f"a POST request needs the header Content-Type: {wanted}, even without a body"
            raise ApiError(415, "unsupported_media_type", message)

    def _members(self) -> list[Any]:
        return list(self._node.serving.membership.members.values())

    def _member_hosts(self) -> set[str]:
        addresses = [address for each in self._members() for address in (each.peer_address, each.client_address)]
        return {_normal(address.rpartition(":")[0]) for address in addresses}

    def _is_member(self, origin: bytes) -> bool:
        """Return whether a page comes from the client listener of a member."""
        scheme, _, address = origin.decode("latin-1").lower().partition("://")
        known = {each.client_address.lower() for each in self._members()}
        # On one machine, people also say "localhost".
        known |= {each.replace("127.0.0.1:", "localhost:") for each in known}
        return scheme in ("http", "https") and address in known


def readable_by(origin: bytes | None) -> dict[bytes, bytes]:
    """Return the headers that let a page read a response. :class:`BrowserRules` must have accepted its origin."""
    headers = {b"vary": b"origin"}
    if origin is not None:
        headers[b"access-control-allow-origin"] = origin
        headers[b"access-control-allow-credentials"] = b"true"  # for the certificate of a client
    return headers


def _foreign() -> ApiError:
    return ApiError(403, "foreign_origin", "a web page of another server may not send requests here")


def _media_type(value: bytes | None) -> bytes:
    return (value or b"").partition(b";")[0].strip().lower()


def _normal(name: str) -> str:
    return name.lower().removesuffix(".")


@lru_cache(256)
def _dns_name(host: bytes) -> str:
    """Return the DNS name in a Host header, or an empty string for an IP address, which cannot be rebound."""
    name = host.decode("latin-1").partition(":")[0]
    if name.startswith("["):  # an IPv6 address
        return ""
    try:
        IPv4Address(name)
    except ValueError:
        return _normal(name)
    return ""
