"""A simulated WAN: network namespaces, joined by links with delay, loss and a rate limit, for any IPv4 traffic.

Many kernels for containers and virtual machines lack ``netem``. So each host has a TUN device, and a process carries
the packets between them. The namespaces have no names, and disappear with the processes that use them. ::

    with Wan(Link(loss=0.03)) as wan:
        cluster = WanCluster(directory, reactor, wan=wan, transport="stream")
        cluster.start(3)
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import struct
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Self

from twisted.internet import tcp

from tests.kits.real_nodes.forked_cluster import ForkedNode
from tests.kits.real_nodes.local_cluster import LocalCluster, LocalNode

from . import wan_router
from .namespaces import NETWORK, setns, unshare
from .wan_router import Link

__all__ = ["MISSING", "Link", "Wan", "WanCluster"]

_OWN_NETWORK = "/proc/thread-self/ns/net"
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x0001, 0x1000


@contextmanager
def _network(descriptor: int | None) -> Iterator[None]:
    """Move the calling thread to a network namespace for a while; to a new one if there is no descriptor."""
    with open(_OWN_NETWORK, "rb") as before:
        if descriptor is None:
            unshare(NETWORK)
        else:
            setns(descriptor, NETWORK)
        try:
            yield
        finally:
            setns(before.fileno(), NETWORK)


def _missing() -> str:
    try:
        with _network(None), open("/dev/net/tun", "r+b", buffering=0):
            return "" if shutil.which("ip") else "a simulated WAN needs iproute2"
    except OSError as error:
        return f"a simulated WAN needs Linux, root and /dev/net/tun: {error}"


MISSING = _missing()
"""Why this machine cannot simulate a WAN; empty if it can."""


class Wan:
    """The hosts 1 to ``hosts``, until :meth:`close` or the end of a ``with`` statement.

    :param congestion: the congestion control of TCP sockets that choose none. CUBIC is that of most distributions.
        With ``lock`` before the name, the hosts refuse any other.
    """

    def __init__(self, link: Link, hosts: int = 3, congestion: str = "cubic") -> None:
        self.link = link
        self._namespaces: dict[int, int] = {}
        with ExitStack() as stack:
            devices = {self.address(host): self._add(host, congestion, stack) for host in range(1, hosts + 1)}
            command = [sys.executable, "-IS", wan_router.__file__, json.dumps(devices)]
            router = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, pass_fds=list(devices.values())
            )
            self._router = stack.enter_context(router)
            stack.callback(router.kill)
            self.change(link)
            self._resources = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Remove the links. Processes on the hosts are not ended."""
        self._resources.close()

    @staticmethod
    def address(host: int) -> str:
        """Return the IP address of a host."""
        return f"10.0.0.{host}"

    def namespace(self, host: int) -> str:
        """Return the path of a host's namespace, for other processes, such as ``nsenter --net=PATH``."""
        return f"/proc/{os.getpid()}/fd/{self._namespaces[host]}"

    @contextmanager
    def on(self, host: int) -> Iterator[None]:
        """Move the calling thread to a host for a while. Sockets and processes that it creates stay there."""
        with _network(self._namespaces[host]):
            yield

    def change(self, link: Link) -> Counter[str]:
        """Use another link for the packets that are sent from now on; return :meth:`counters`."""
        assert self._router.stdout is not None
        self.link = link
        print(json.dumps(link), file=self._router.stdin, flush=True)
        return Counter(json.loads(self._router.stdout.readline()))

    def counters(self) -> Counter[str]:
        """Return the totals of ``packets``, ``tcp_bytes`` and ``udp_bytes`` that were sent.

        Of the packets, ``lost``, ``overflowed`` and ``blocked`` were dropped. ``late`` were delivered more than 5 ms
        after their time, because this machine is too busy.
        """
        return self.change(self.link)

    def _add(self, host: int, congestion: str, stack: ExitStack) -> int:
        """Create a host, and return its TUN device."""
        with _network(None):
            self._namespaces[host] = stack.enter_context(open(_OWN_NETWORK, "rb")).fileno()  # noqa: SIM115
            device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            stack.callback(os.close, device)
            fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", b"wan0", _IFF_TUN | _IFF_NO_PI))
            # Each connection starts afresh, whatever earlier ones have learned about the link.
            Path("/proc/sys/net/ipv4/tcp_no_metrics_save").write_text("1", encoding="ascii")
            # The route sets the congestion control, because the sysctl takes only what unprivileged users may choose.
            commands = f"""
                link set lo up
                link set wan0 txqueuelen 10000 up
                address add {self.address(host)}/32 dev wan0
                route add {self.address(0)}/24 dev wan0 congctl {congestion}
            """
            subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
        return device


class WanCluster(LocalCluster):
    """Real nodes with TLS and ``profile = "wan"``. Node *n* runs on host *n*.

    Their client interfaces are on this machine's loopback interface, so clients reach every node without delay or loss.

    :param transport: as in the configuration file. A node uses the attribute of this name when it starts.
    """

    def __init__(
        self,
        directory: str,
        reactor: Any,
        *,
        wan: Wan,
        transport: str = "stream",
        raft: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(directory, reactor, raft={"profile": "wan", **(raft or {})}, **options)
        self.wan = wan
        self.transport = transport

    def _make(self, node_id: int, peer: int, client: int) -> LocalNode:
        node = super()._make(node_id, peer, client)
        node.peer_address = f"{self.wan.address(node_id)}:{peer}"
        return node

    def _spawn(self, node: LocalNode, arguments: list[str]) -> subprocess.Popen[bytes]:
        prepare = partial(_move_node, self.wan.namespace(node.node_id), self.transport)
        return ForkedNode(node.directory, arguments, node.log_path, node.log_path, prepare)


def _move_node(namespace: str, transport: str) -> None:
    """Move a node's new process to its host, except for the sockets for the loopback interface."""
    os.environ["ZCONSENSUS_NODE__TRANSPORT"] = transport
    home = os.open(_OWN_NETWORK, os.O_RDONLY)
    with open(namespace, "rb") as host:
        setns(host.fileno(), NETWORK)

    def keep_loopback_at_home(kind: Any, address_of: Callable[[Any], str]) -> None:
        create = kind.createInternetSocket

        def create_socket(owner: Any) -> Any:
            with _network(home) if address_of(owner) == "127.0.0.1" else nullcontext():
                return create(owner)

        kind.createInternetSocket = create_socket

    keep_loopback_at_home(tcp.Port, lambda port: port.interface)
    keep_loopback_at_home(tcp.Client, lambda client: client.addr[0])  # a node checks that it can reach itself
