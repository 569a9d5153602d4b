"""Authenticates the client of a request, and checks its rights.

Most checks need only the head of the request, so the body of a refused request is never read.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

import attrs
from cryptography.x509.oid import NameOID
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger, LogLevel
from twisted.python.failure import Failure

from ..._config.clients import Clients
from ..._http import Head
from ..._util.admission import WITHOUT_SLOT, RefusalLog, RequestKind, abort_all
from ..._util.rights import NOBODY, Principal, Right
from ...errors import DomainError, RequestRefused, WrongCluster
from ...node import ConsensusNode
from ._browsers import BrowserRules
from ._http import ApiError, bad, is_etcd

_CLUSTER_ID: Final = re.compile(rb"[0-9a-f]{32}")


@attrs.define
class HttpRequest:
    """The client behind a request.

    :param refused: logs a refusal, and returns it.
    :param is_revoked: whether the token was revoked while the request was open. The request is about to be aborted.
    """

    client: Principal
    refused: Callable[[ApiError], ApiError]
    is_revoked: bool = False

    def need(self, right: Right) -> None:
        """Check that the client has a right for all keys.

        :raises ApiError: 403.
        """
        if not self.client.may(right):
            raise self._forbidden(right)

    def need_somewhere(self, right: Right) -> None:
        """Check that the client has a right for any keys.

        :raises ApiError: 403.
        """
        if not self.client.may_somewhere(right):
            raise self._forbidden(right)

    def _forbidden(self, right: Right) -> ApiError:
        return self._refuse(self.client.forbidden(right))

    def _refuse(self, error: RequestRefused | DomainError) -> ApiError:
        return self.refused(ApiError(403, error.reason, error.message, **error.details))

    def log_forbidden(self, failure: Failure) -> Failure:
        """An errback for calls of the key-value service, which logs it if the client lacks a right."""
        error = failure.value
        if isinstance(error, RequestRefused | DomainError) and error.reason == "forbidden":
            return Failure(self._refuse(error))
        return failure


@attrs.frozen
class Policy:
    """What a route declares about its requests. All of it applies as soon as the head of a request has arrived.

    :param right: the right that a client needs for all keys; None if it only has to be authenticated.
    :param kind: the kind of slot that a request takes, once it has passed this check.
    :param label: the ``operation`` in the metrics.
    :param body: the longest body in bytes.
    :param public: whether unauthenticated clients are served, too.
    :param some_keys: whether it is enough to have the right for some keys. The key-value service then checks each key.
    :param proposes_body: whether a body may also have the size of a proposal, if that is more.
    :param in_base64: whether the body has that proposal in base64, and so may be larger by a third, and by ``body``.
    :param for_members_pages: whether the web pages of other members may send requests.
    """

    right: Right | None
    kind: RequestKind
    label: str
    body: int = 0
    public: bool = False
    some_keys: bool = False
    proposes_body: bool = False
    in_base64: bool = False
    for_members_pages: bool = False

    def __attrs_post_init__(self) -> None:
        if self.public and self.kind not in WITHOUT_SLOT:
            raise ValueError(f"a public route must not take a slot for {self.kind.value}")

    def body_limit(self, max_proposal_bytes: int, principal: HttpRequest | None = None) -> int:
        """Return the longest body in bytes."""
        if not self.proposes_body:
            return self.body
        if self.in_base64 and principal is not None and not principal.client.may_somewhere(Right.WRITE):
            return self.body  # a transaction that only reads
        return self.body + max_proposal_bytes * 4 // 3 if self.in_base64 else max(self.body, max_proposal_bytes)


class Gate:
    """Admits or refuses requests. Every request passes through here, so that no path is left unchecked.

    :param node: provides the members' host names and the cluster id.
    :param allowed_hosts: other DNS names at which clients reach this node.
    :param clock: for the rate of log lines, and to spread aborts over several turns of the event loop.
    """

    _log = Logger()

    def __init__(
        self, node: ConsensusNode, clients: Clients, allowed_hosts: Iterable[str], clock: IReactorTime
    ) -> None:
        self._node = node
        self._browsers = BrowserRules(node, allowed_hosts)
        self._clients = clients
        self._clock = clock
        self._refusals = RefusalLog(self._log, clock.seconds)
        self._open: dict[Any, tuple[Head, HttpRequest, Callable[[], object]]] = {}
        """The unfinished requests and calls that are followed, with their clients and what aborts them."""
        self.revocations = 0
        """Counts token revocations. An earlier admission stays valid as long as this is unchanged."""
        clients.subscribe(self._abort_revoked)

    def admit(self, head: Head, policy: Policy) -> HttpRequest:
        """Identify the client of a request, and check the rights that its route declares.

        :raises ApiError: 401 if the client is unknown, unless the route is public; 400, 403, 415, 421 or 503.
        """
        refused = partial(self._refused, head, policy)
        try:
            self._browsers.check(head, policy.for_members_pages)
            # Check this before the token: with another cluster's token, a 401 would stop the client from trying other
            # addresses.
            if (wanted := head.header(b"x-zlayer-cluster")) is not None:
                self._check_cluster(wanted, policy)
        except ApiError as error:
            raise refused(error) from None
        if policy.public:
            return HttpRequest(NOBODY, refused)
        client = self.identify(head)
        if client is None:
            message = (
                "this request needs a known client's token, in the header Authorization: Bearer, or its certificate"
            )
            headers = {b"www-authenticate": b'Bearer realm="zconsensus"'}
            raise refused(ApiError(401, "unauthorized", message, headers))
        principal = HttpRequest(client, refused)
        if policy.right is not None:
            check = principal.need_somewhere if policy.some_keys else principal.need
            check(policy.right)
        return principal

    def follow(self, request: Any, head: Head, principal: HttpRequest) -> None:
        """Abort an admitted request if its token is revoked before it ends, as a stream or a backup may take long."""
        if self._clients and principal.client is not NOBODY:
            unfollow = self.follow_call(request, head, principal, lambda: request.channel.transport.abortConnection())
            _ = request.notifyFinish().addBoth(lambda _: unfollow())

    def follow_call(
        self, call: object, head: Head, principal: HttpRequest, abort: Callable[[], object]
    ) -> Callable[[], object]:
        """Call ``abort`` if the token of an admitted call is revoked, until the returned function is called."""
        if principal.client is not NOBODY:
            self._open[call] = head, principal, abort
        return partial(self._open.pop, call, None)

    def follow_stream(self, head: Head, principal: HttpRequest, request: Any) -> None:
        """:meth:`follow` a request whose response is starting, some time after it was admitted."""
        if request not in self._open:
            self.follow(request, head, principal)
            if request in self._open and self.identify(head) is not principal.client:
                self._refusals.log(
                    "Aborted a request of client {name}, whose token is revoked", name=principal.client.name
                )
                self._abort(request)

    def check_password(self, principal: HttpRequest, name: str, password: str) -> None:
        """Check that a password is a token of the client with this name.

        :raises ApiError: 400 if the node has no clients; 401.
        """
        if not self._clients:
            raise ApiError(400, "authentication_disabled", "this node names no clients, and needs no token")
        client = self._clients.identify(b"Bearer " + password.encode("ascii", "replace"), str)
        if client is None or client.name != name:
            message = "the password is not a token of the client with this name"
            raise principal.refused(ApiError(401, "authentication_failed", message))

    def _abort_revoked(self) -> None:
        self.revocations += 1
        owners: dict[bytes, Principal | None] = {}  # thousands of requests may have the same token
        revoked: dict[Any, str] = {}
        for request, (head, principal, _) in self._open.items():
            if authorization := head.header(b"authorization"):
                if authorization not in owners:
                    owners[authorization] = self.identify(head)
                if owners[authorization] is not principal.client:
                    principal.is_revoked = True
                    revoked[request] = principal.client.name
        for name, count in Counter(revoked.values()).items():
            text = "Aborting {count} open requests of client {name}, whose token is revoked"
            self._log.warn(text, count=count, name=name)
        _ = abort_all(self._clock, list(revoked), self._abort)

    def _abort(self, request: Any) -> None:
        if request in self._open:
            _, _, abort = self._open[request]
            abort()

    def identify(self, head: Head) -> Principal | None:
        """Return the client of a request, or None if it is unknown."""
        authorization = head.header(b"authorization")
        if authorization is not None and b" " not in authorization and is_etcd(head):
            authorization = b"Bearer " + authorization  # clients of etcd send only the token
        return self._clients.identify(authorization, lambda: _certified(head.transport))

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
        if policy.kind is not RequestKind.PROBE:  # a member that has lost its data still reports its status
            raise ApiError(503, "not_ready", "the node belongs to no cluster yet", {b"retry-after": b"1"})

    def _refused(self, head: Head, policy: Policy, error: ApiError) -> ApiError:
        # Do not log the path, which may contain a key, or the query, which may contain anything.
        text = "Refused a request from {client} with {status}: {reason}"
        # The web page asks without a token at first, to find out whether it needs one.
        asks = error.status == 401 and policy.for_members_pages and not head.header(b"authorization")
        level = LogLevel.info if asks else LogLevel.warn
        self._refusals.log(text, level, client=head.caller, status=error.status, reason=error.message)
        return error


def principal_of(request: Any) -> HttpRequest:
    """Return who has sent a twisted.web request that was admitted."""
    principal: HttpRequest = request.getComponent(HttpRequest)
    return principal


def _certified(transport: Any) -> str:
    """Return the common name in the certificate that the listener has verified, or an empty string."""
    certificate = getattr(transport, "getPeerCertificate", lambda: None)()
    if certificate is None:
        return ""
    names = certificate.to_cryptography().subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[0].value) if len(names) == 1 else ""
