"""Finds out who sends a request, and refuses what this client may not do.

The head of a request is enough for most of it, whoever has parsed that, so a body is not read in vain.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

import attrs
from cryptography.x509.oid import NameOID
from twisted.logger import Logger, LogLevel
from zope.interface import Interface

from ...admission import Kind, RefusalLog
from ...errors import WrongCluster
from ...node import ConsensusNode
from ...web import Head
from .._clients import NOBODY, Client, Clients, Right
from ._browsers import BrowserRules
from ._http import ApiError, bad

__all__ = [
    "Gate",
    "IMountedHead",
    "Policy",
    "Visitor",
    "client_of",
    "clients_only",
    "head_of",
    "may",
    "need",
    "need_administration",
    "need_some_writes",
    "need_to_read_all",
    "need_to_write_all",
]

_CLUSTER_ID: Final = re.compile(rb"[0-9a-f]{32}")
_VERBS: Final = {
    Right.READ: "read these keys",
    Right.WRITE: "write these keys",
    Right.ADMINISTER: "administer the cluster",
}


@attrs.define
class Visitor:
    """The client behind a request.

    :param refused: logs a refusal, and returns it.
    """

    client: Client
    refused: Callable[[ApiError], ApiError]

    def need(self, right: Right, start: bytes = b"", end: bytes | None = None) -> None:
        """Check that the client has a right for all keys from ``start`` to before ``end``, by default for all keys.

        :raises ApiError: 403.
        """
        if not self.client.may(right, start, end):
            raise self._forbidden(right)

    def need_somewhere(self, right: Right) -> None:
        """Check that the client has a right for any keys.

        :raises ApiError: 403.
        """
        if not self.client.may_somewhere(right):
            raise self._forbidden(right)

    def _forbidden(self, right: Right) -> ApiError:
        message = f"the client {self.client.name} may not {_VERBS[right]}"
        return self.refused(ApiError(403, "forbidden", message, right=right.value))


@attrs.frozen
class Policy:
    """What a route declares about its requests. All of it applies as soon as the head of a request has arrived.

    :param needs: checks the rights of a known client, and raises :exc:`ApiError`; None if the route is public. Rights
        for particular keys have to be checked later, with :meth:`Visitor.need`.
    :param kind: the kind of slot that a request takes, once it has passed this check.
    :param label: the ``operation`` in the metrics.
    :param body: the longest body in bytes.
    :param proposes_body: whether a body may also have the size of a proposal, if that is more.
    :param for_members_pages: whether the web pages of other members may send requests.
    """

    needs: Callable[[Visitor], None] | None
    kind: Kind
    label: str
    body: int = 0
    proposes_body: bool = False
    for_members_pages: bool = False


class Gate:
    """Lets requests in. Every request passes here, so that no path can be forgotten.

    :param node: whose members are known hosts, and whose cluster a request may ask for.
    :param allowed_hosts: other DNS names at which clients reach this node.
    :param seconds: returns monotonic seconds, to limit the rate of log lines.
    """

    _log = Logger()

    def __init__(
        self, node: ConsensusNode, clients: Clients, allowed_hosts: Iterable[str], seconds: Callable[[], float]
    ) -> None:
        self._node = node
        self._browsers = BrowserRules(node, allowed_hosts)
        self._clients = clients
        self._refusals = RefusalLog(self._log, seconds)
        self._open: dict[Any, Client] = {}
        """The requests that :meth:`follow` was given and that have not ended, with their clients."""
        self.revocations = 0
        """How often tokens were revoked. An earlier admission holds as long as this has not changed."""
        clients.subscribe(self._abort_revoked)

    def admit(self, head: Head, policy: Policy) -> Visitor:
        """Identify the client of a request, and check the rights that its route declares.

        :raises ApiError: 401 if the client is unknown, unless the route is public; 400, 403, 415, 421 or 503.
        """
        refused = partial(self._refused, head, policy)
        try:
            self._browsers.check(head, policy.for_members_pages)
            # Before the token, which another cluster does not know: 401 would keep the client from asking elsewhere.
            if (wanted := head.header(b"x-zlayer-cluster")) is not None:
                self._check_cluster(wanted, policy)
        except ApiError as error:
            raise refused(error) from None
        if policy.needs is None:
            return Visitor(NOBODY, refused)
        client = self._identify(head)
        if client is None:
            message = (
                "this request needs a known client's token, in the header Authorization: Bearer, or its certificate"
            )
            headers = {b"www-authenticate": b'Bearer realm="zconsensus"'}
            raise refused(ApiError(401, "unauthorized", message, headers))
        visitor = Visitor(client, refused)
        policy.needs(visitor)
        return visitor

    def follow(self, request: Any, visitor: Visitor) -> None:
        """Abort an admitted request if its token is revoked before it ends, as a stream or a backup may take long."""
        if self._clients and visitor.client is not NOBODY:
            self._open[request] = visitor.client
            _ = request.notifyFinish().addBoth(self._ended, request)

    def _ended(self, _result: object, request: Any) -> None:
        del self._open[request]

    def _abort_revoked(self) -> None:
        self.revocations += 1
        for request, client in list(self._open.items()):
            if request in self._open and self._identify(head_of(request)) is not client:
                self._log.warn("Aborted a request of client {name}, whose token is revoked", name=client.name)
                request.channel.transport.abortConnection()

    def _identify(self, head: Head) -> Client | None:
        return self._clients.identify(head.header(b"authorization"), lambda: _certified(head.transport))

    def _check_cluster(self, wanted: bytes, policy: Policy) -> None:
        """Refuse a request for another cluster, without telling an unauthenticated client the id of this one."""
        own = self._node.cluster_id
        if own and wanted == own.hex().encode():
            return
        if not _CLUSTER_ID.fullmatch(wanted):
            raise bad("X-ZLayer-Cluster", "X-ZLayer-Cluster is 32 hexadecimal digits in lower case", "invalid_header")
        if own:
            error = WrongCluster(wanted.decode())
            raise ApiError(error.http_status, error.code, str(error), **error.attributes())
        if policy.kind is not Kind.PROBE:  # a member that has lost its data still reports its status
            raise ApiError(503, "not_ready", "the node belongs to no cluster yet", {b"retry-after": b"1"})

    def _refused(self, head: Head, policy: Policy, error: ApiError) -> ApiError:
        # A path may have a key in it, and a query anything.
        text = "Refused a request from {client} with {status}: {reason}"
        # The web page asks without a token at first, to find out whether it needs one.
        asks = error.status == 401 and policy.for_members_pages and not head.header(b"authorization")
        level = LogLevel.info if asks else LogLevel.warn
        self._refusals.tell(text, level, client=head.caller, status=error.status, reason=error.message)
        return error


class IMountedHead(Interface):
    """The key under which a request in another program's site has its :class:`Head` as a component."""


def head_of(request: Any) -> Head:
    """Return the head of a request. In another program's site, its path begins below the mounted resource."""
    mounted: Head | None = request.getComponent(IMountedHead)
    return mounted or Head.of(request)


def need(request: Any, right: Right, start: bytes = b"", end: bytes | None = None) -> None:
    """Check the rights of a request's client; see :meth:`Visitor.need`."""
    request.getComponent(Visitor).need(right, start, end)


def clients_only(_visitor: Visitor) -> None:
    """Need no right: it is enough that the client is known."""


def need_some_writes(visitor: Visitor) -> None:
    """Check that the client may write any keys: what it asks for adds to the log."""
    visitor.need_somewhere(Right.WRITE)


def need_to_read_all(visitor: Visitor) -> None:
    """Check that the client may read all keys."""
    visitor.need(Right.READ)


def need_to_write_all(visitor: Visitor) -> None:
    """Check that the client may write all keys."""
    visitor.need(Right.WRITE)


def need_administration(visitor: Visitor) -> None:
    """Check that the client may administer the cluster."""
    visitor.need(Right.ADMINISTER)


def may(request: Any, right: Right) -> bool:
    """Return whether the client of a request has a right for all keys."""
    visitor: Visitor = request.getComponent(Visitor)
    return visitor.client.may(right)


def client_of(request: Any) -> Client:
    """Return the client of a request."""
    visitor: Visitor = request.getComponent(Visitor)
    return visitor.client


def _certified(transport: Any) -> str:
    """Return the common name in the certificate that the listener has verified, or an empty string."""
    certificate = getattr(transport, "getPeerCertificate", lambda: None)()
    if certificate is None:
        return ""
    names = certificate.to_cryptography().subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[0].value) if len(names) == 1 else ""
