"""The syntax of names and of addresses, ``host:port``, and whether these are loopback addresses."""

from __future__ import annotations

import re
from ipaddress import ip_address
from urllib.parse import quote, urlsplit

NAME = re.compile(r"[A-Za-z0-9._-]{1,80}", re.ASCII)
MEMBER_NAME = re.compile(NAME.pattern + "(~[0-9]{1,19})?", re.ASCII)
"""A member whose name has passed to a successor has its id as a suffix."""
_ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9_]([A-Za-z0-9._-]*[A-Za-z0-9_])?):([0-9]{1,5})")
_PATH_CHARACTERS = "%!$&'()*+,;=:@"
_WILDCARDS = frozenset({"0.0.0.0", "[::]", "[0:0:0:0:0:0:0:0]"})


def name_rule(name: object) -> str | None:
    """Validate the name of a member or an application: return the rule that it breaks, or None if it is valid."""
    if isinstance(name, str) and NAME.fullmatch(name):
        return None
    return "must be 1 to 80 letters, digits and . _ -"


def address_rule(value: str) -> str | None:
    """Validate an advertised address: return the rule that it breaks, or None if it is valid."""
    host, _, _ = value.rpartition(":")
    if host.endswith("."):
        return "has a host name with a final dot; leave the dot out"

    match = _ADDRESS.fullmatch(value)
    if match is None or not 0 < int(match[3]) < 65536 or len(value) > 255:
        return 'must be "host:port" without a scheme; put an IPv6 address in brackets'
    if match[1] in _WILDCARDS:
        return "is an address to listen on; others need one that they can connect to"
    return None


def base_url(address: str, scheme: str = "http") -> str:
    """Return the URL of a node, in the form in which it is sent, and without a slash at the end.

    :param address: ``host:port``, or a URL with or without a path.
    :param scheme: ``https`` if the node uses TLS, else ``http``.
    :raises ValueError: if the address is neither, or a URL with the other scheme.
    """
    url = urlsplit(address if "://" in address else f"{scheme}://{address}")
    if not address.isprintable() or not url.netloc.isascii() or " " in url.netloc:
        raise ValueError("a host has only printable ASCII characters, and no spaces")
    if "://" not in address and not address.rpartition(":")[2].isdecimal():
        raise ValueError("an address without a scheme must be host:port")
    if (url.scheme, scheme) == ("https", "http"):
        raise ValueError("an https URL needs TLS settings, with the authority of the nodes' certificates")
    if "@" in url.netloc or url.query or url.fragment:
        raise ValueError("an address must not have a user, query or fragment")
    if url.scheme != scheme or not url.hostname or url.port == 0:
        raise ValueError(f"an address must be host:port or an {scheme} URL")
    path = "".join(f"/{quote(each, safe=_PATH_CHARACTERS)}" for each in url.path.split("/") if each)
    return f"{scheme}://{url.netloc}{path}"


def host_and_port(host: str, port: int) -> str:
    """Return the address of a bound socket."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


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
