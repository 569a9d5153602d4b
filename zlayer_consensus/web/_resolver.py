"""Looks up the names of peers without blocking other work when a name server does not answer.

Twisted looks up names in the reactor's ten threads, and a look-up continues after its caller has given up. A peer that
is called several times a second would soon occupy all threads, and the process could not exit before the last look-up
ended. Here each name has at most one look-up at a time, in a thread of its own, and the process exits without waiting.

Like Twisted, this module asks the operating system, so the hosts file and other local settings apply. A resolver
without threads would know DNS only.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Sequence
from typing import Any

import attrs
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import HostnameEndpoint
from twisted.internet.error import DNSLookupError
from twisted.internet.interfaces import (
    IAddress,
    IHostnameResolver,
    IHostResolution,
    IProtocol,
    IProtocolFactory,
    IReactorPluggableNameResolver,
    IResolutionReceiver,
    IStreamClientEndpoint,
)
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import directlyProvides, implementer, providedBy

__all__ = ["NamedEndpoint", "Names"]

_FRESH = 10.0
"""Seconds after which the next use of a name starts another look-up. The old answer is used until it ends."""
_PATIENCE = 5.0
"""Seconds to wait for the first look-up of a name. After that, the name counts as unknown until the look-up ends."""
_AGAIN = 1.0
"""Seconds between a failed look-up and the next one."""
_MOST = 64
"""Maximum number of look-ups at a time. No cluster has so many members."""

_log = Logger()


@attrs.define
class _Name:
    """The state of one name."""

    found: Sequence[tuple[Any, ...]] = ()
    """The last successful answer, as returned by ``getaddrinfo``."""
    reason: str = ""
    """Why the name has no addresses."""
    due: float = 0.0
    """The time of the next look-up, if the name is used then."""
    begun: float | None = None
    """When the current look-up began; None if there is none."""
    waiting: list[Callable[[], None]] = attrs.field(factory=list)
    silent: bool = False
    """Whether the log says that the look-up hangs."""


def _start_thread(work: Callable[[], None]) -> None:
    # A daemon thread, so that the process can exit: a look-up cannot be interrupted.
    threading.Thread(target=work, name="name look-up", daemon=True).start()


@implementer(IHostnameResolver)
class Names:
    """Looks up names, with at most one look-up of each name at a time, and keeps the answers.

    :param reactor: for the time and ``callFromThread``.
    :param ask: ``socket.getaddrinfo``, which blocks.
    :param start: runs a function in a new thread.
    """

    def __init__(
        self,
        reactor: Any,
        ask: Callable[..., Sequence[tuple[Any, ...]]] = socket.getaddrinfo,
        start: Callable[[Callable[[], None]], None] = _start_thread,
    ) -> None:
        self._reactor = reactor
        self._ask = ask
        self._start = start
        self._names: dict[str, _Name] = {}

    def resolveHostName(
        self,
        resolutionReceiver: IResolutionReceiver,
        hostName: str,
        portNumber: int = 0,
        addressTypes: Sequence[type[IAddress]] | None = None,
        transportSemantics: str = "TCP",
    ) -> IHostResolution:
        """Report the addresses of a name: at once if an earlier look-up found some, otherwise when the look-up ends.

        If the look-up has taken too long already, report none.
        """
        resolution = _Resolution(hostName)
        resolutionReceiver.resolutionBegan(resolution)

        def answer() -> None:
            for family, _, _, _, address in name.found:
                kind: Any = IPv6Address if family == socket.AF_INET6 else IPv4Address
                if addressTypes is None or kind in addressTypes:
                    resolutionReceiver.addressResolved(kind(transportSemantics, address[0], portNumber))
            resolutionReceiver.resolutionComplete()

        name = self._names.setdefault(hostName, _Name())
        now = self._reactor.seconds()
        if name.begun is None and now >= name.due:
            self._look_up(hostName, name, now)
        if name.found or name.begun is None:
            answer()
        elif now - name.begun < _PATIENCE:
            name.waiting.append(answer)
        else:
            name.reason = f"the name server has not answered for {now - name.begun:.0f} s"
            self._say(hostName, name)
            answer()
        return resolution

    def reason(self, host: str) -> str:
        """Return why a name has no addresses."""
        return self._names[host].reason if host in self._names else ""

    def doubt(self, host: str) -> None:
        """Look up a name again soon, because its addresses do not answer and may have changed."""
        if host in self._names:
            name = self._names[host]
            name.due = min(name.due, self._reactor.seconds() + _AGAIN)

    def _look_up(self, host: str, name: _Name, now: float) -> None:
        if sum(each.begun is not None for each in self._names.values()) >= _MOST:
            name.reason = f"{_MOST} other names are being looked up"
            return

        def work() -> None:
            found: Sequence[tuple[Any, ...]] = ()
            reason = "it has no address"
            try:
                found = self._ask(host, None, type=socket.SOCK_STREAM)
            except Exception as error:  # of any kind: the look-up has to end
                reason = getattr(error, "strerror", None) or str(error)
            self._reactor.callFromThread(self._ended, host, name, found, reason)

        name.begun = now
        try:
            self._start(work)
        except RuntimeError as error:  # the system cannot start another thread
            self._ended(host, name, (), str(error))

    def _ended(self, host: str, name: _Name, found: Sequence[tuple[Any, ...]], reason: str) -> None:
        """Take an answer. After a failure keep the last good one: name servers fail more often than peers move."""
        name.begun = None
        name.due = self._reactor.seconds() + (_FRESH if found else _AGAIN)
        name.found, name.reason = found or name.found, reason
        if found and name.silent:
            name.silent = False
            _log.info("The name {host} can be looked up again", host=host)
        waiting, name.waiting = name.waiting, []
        for answer in waiting:
            answer()

    def _say(self, host: str, name: _Name) -> None:
        if not name.silent:
            name.silent = True
            text = "Looking up the name {host} hangs: {reason}. The peer counts as down until there is an answer"
            _log.warn(text, host=host, reason=name.reason)


@implementer(IHostResolution)
class _Resolution:
    """The look-up of a name, as its caller sees it."""

    def __init__(self, name: str) -> None:
        self.name = name

    def cancel(self) -> None:
        """Do nothing: an answer without a receiver does no harm."""


class _Resolving:
    """The reactor with our resolver. The reactor's own resolver belongs to the application and stays as it is."""

    def __init__(self, reactor: Any, names: Names) -> None:
        self._reactor = reactor
        self.nameResolver = names
        directlyProvides(self, providedBy(reactor), IReactorPluggableNameResolver)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reactor, name)


@implementer(IStreamClientEndpoint)
class NamedEndpoint:
    """Connects to the first address of a host name that answers.

    :param timeout: seconds for each address.
    """

    def __init__(self, reactor: Any, names: Names, host: str, port: int, timeout: float) -> None:
        self._names = names
        self._host = host
        self._endpoint = HostnameEndpoint(_Resolving(reactor, names), host, port, timeout)

    def connect(self, factory: IProtocolFactory) -> Deferred[IProtocol]:
        """Connect. If the name has no addresses, fail with ``DNSLookupError`` and the reason."""
        connecting: Deferred[IProtocol] = self._endpoint.connect(factory)
        return connecting.addErrback(self._failed)

    def _failed(self, failure: Failure) -> Failure:
        if failure.check(DNSLookupError):
            return Failure(DNSLookupError(f"{self._host}: {self._names.reason(self._host)}"))
        self._names.doubt(self._host)
        return failure
