"""Checks that advertised addresses lead to this node's listeners, as far as the configuration shows.

The running node checks the rest by connecting to its own addresses.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from ..._util.addresses import is_loopback

_SEPARATOR = re.compile(r"(?<!\\):")
_EVERYWHERE = {"tcp": "0.0.0.0", "tcp6": "::"}


class Mismatch(NamedTuple):
    """An advertised address that does not lead to the listener.

    :param reason: the problem, as a clause whose subject is the listener.
    :param certain: whether no mapped port, proxy or NAT could make the address work.
    """

    reason: str
    certain: bool


def is_for_this_machine(endpoint: str) -> bool:
    """Return whether the endpoint's description shows that only processes of this machine can connect to it."""
    return _without_proxy_protocol(endpoint).startswith("unix:") or is_on_loopback(endpoint)


def is_on_loopback(endpoint: str) -> bool:
    """Return whether an endpoint is a TCP port of a loopback address, which every user of the machine can call."""
    bound = bound_to(_without_proxy_protocol(endpoint))
    if bound is None:
        return False
    interface, _ = bound
    return interface.is_loopback


def _without_proxy_protocol(endpoint: str) -> str:
    return re.sub("^(haproxy:)+", "", endpoint)


def mismatch(endpoint: str, address: str) -> Mismatch | None:
    """Compare an advertised address with the listener's endpoint.

    :param endpoint: the description of a Twisted endpoint. Only TCP endpoints are checked.
    :param address: the advertised ``host:port``.
    :return: the mismatch, or None if there is none or it cannot be known.
    """
    bound = bound_to(endpoint)
    if bound is None:
        return None
    interface, port = bound
    host, _, advertised_port = address.rpartition(":")
    is_local = is_loopback(address)
    if int(advertised_port) != port:
        return Mismatch(f"listens at port {port}, and others are told {address}", certain=False)

    try:
        wanted: IPv4Address | IPv6Address | None = ip_address(host.strip("[]"))
    except ValueError:
        wanted = None

    reason = _why_unreachable(interface, wanted, is_local)
    if reason is None:
        return None
    return Mismatch(f"{reason}, and others are told {address}{_remedy(wanted, port)}", certain=is_local)


def _why_unreachable(
    interface: IPv4Address | IPv6Address, wanted: IPv4Address | IPv6Address | None, is_local: bool
) -> str | None:
    """Return why the advertised host does not lead to a listener at ``interface``, or None if it may.

    :param wanted: the advertised host, or None if that is a name.
    :param is_local: whether the advertised host is a loopback address or name.
    """
    if wanted is not None:
        if interface.version == 4 and wanted.version == 6:
            return "listens on IPv4 only"
        if interface.version == 6 and wanted.version == 4 and not interface.is_unspecified:
            return "listens on IPv6 only"

    if interface.is_loopback and not is_local:
        return "listens for this machine only"
    if interface.is_unspecified:
        return None

    if wanted is None:
        may_match = is_local == interface.is_loopback
    else:
        may_match = interface == wanted
    return None if may_match else f"listens at {interface} only"


def loopback_warning(endpoint: str, bound: str, address: str) -> str | None:
    """Return a warning if a listener is bound to a loopback address because of how its host name resolves.

    Many hosts files map the machine's own name to 127.0.1.1.

    :param endpoint: the description of the listener's endpoint.
    :param bound: the address to which the listener is bound.
    :param address: the advertised ``host:port``.
    :return: the warning, or None if there is none or :func:`mismatch` reports the problem.
    """
    is_bound_to_loopback = bound.startswith("127.") or bound == "::1"
    if not is_bound_to_loopback or is_loopback(address):
        return None
    if mismatch(endpoint, address) is not None:
        return None
    return (
        f"{endpoint} listens at {bound}, for this machine only, and others are told {address}. Correct the name in "
        "the hosts file, or listen at the address itself. If all nodes are on this machine, ignore this"
    )


def bound_to(endpoint: str) -> tuple[IPv4Address | IPv6Address, int] | None:
    """Return interface and port of a TCP endpoint, or None if they cannot be determined from the description."""
    kind, *arguments = (part.replace("\\", "") for part in _SEPARATOR.split(endpoint))
    named = dict(argument.split("=", 1) for argument in arguments if "=" in argument)
    ports = [argument for argument in arguments if "=" not in argument]  # the only positional argument is the port
    if "port" in named:
        ports.append(named["port"])
    if kind not in _EVERYWHERE or len(ports) != 1:
        return None

    interface = named.get("interface") or _EVERYWHERE[kind]
    if interface == "localhost":
        interface = "127.0.0.1"
    try:
        return ip_address(interface), int(ports[0])
    except ValueError:
        return None


def _remedy(wanted: IPv4Address | IPv6Address | None, port: int) -> str:
    if wanted is None:
        return ""
    if wanted.version == 4:
        return f"; that would be 'tcp:{port}:interface={wanted}'"
    interface = str(wanted).replace(":", "\\:")
    return f"; that would be 'tcp6:{port}:interface={interface}', or 'tcp6:{port}' for all addresses"


def remote_and_loopback(peers: Iterable[str]) -> tuple[str, str] | None:
    """Return a remote and a loopback address from ``peers``, or None unless there are both."""
    addresses = list(peers)
    local = next((address for address in addresses if is_loopback(address)), None)
    remote = next((address for address in addresses if not is_loopback(address)), None)
    if local is None or remote is None:
        return None
    return remote, local
