"""The syntax of names and of addresses, ``host:port``, and whether these are loopback addresses."""

from __future__ import annotations

import re
from ipaddress import ip_address
from urllib.parse import urlsplit

NAME = re.compile(r"[A-Za-z0-9._-]{1,80}", re.ASCII)
_ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9_]([A-Za-z0-9._-]*[A-Za-z0-9_])?):([0-9]{1,5})")
_WILDCARDS = frozenset({"0.0.0.0", "[::]", "[0:0:0:0:0:0:0:0]"})


def name_rule(name: object) -> str | None:
    """Validate the name of a member or an application: return the rule that it breaks, or None if it is valid."""
    if isinstance(name, str) and NAME.fullmatch(name):
        return None
    return "must be 1 to 80 letters, digits and . _ -"


def address_rule(value: str) -> str | None:
    """Validate an advertised address: return the rule that it breaks, or None if it is valid."""
    match = _ADDRESS.fullmatch(value)
    if match is None or not 0 < int(match[3]) < 65536 or len(value) > 255:
        return 'must be "host:port" without a scheme; put an IPv6 address in brackets'
    if match[1] in _WILDCARDS:
        return "is an address to listen on; others need one that they can connect to"
    return None


def is_loopback(address: str) -> bool:
    """Return whether an address, ``host:port`` or a URL, is a loopback address, so that it never leaves the machine."""
    try:
        host = urlsplit(address if "://" in address else f"//{address}").hostname or ""
    except ValueError:
        return False
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
