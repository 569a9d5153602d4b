"""What a route of the client listener declares about its requests, and a request that has passed these checks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs
from twisted.python.failure import Failure

from .._access.admission import WITHOUT_SLOT, RequestKind
from .._access.rights import ANYBODY, Principal, Right
from .._encoding.json_refusals import without_excluded
from ..errors import DomainError, RequestRefused
from ._api import MAX_JSON_BYTES, ApiError
from ._headers import Head


@attrs.frozen
class Policy:
    """What a route declares about its requests. All of it applies as soon as the head of a request has arrived.

    :param right: the right that a client needs for all keys, or a tuple of rights of which it needs one; None if it
        only has to be authenticated.
    :param kind: the kind of slot that a request takes, once it has passed this check.
    :param label: the ``operation`` in the metrics.
    :param body: the longest body in bytes. By default, a request cannot have one.
    :param public: whether unauthenticated clients are served, too. The kind must be ``PUBLIC`` or ``PROBE`` then.
    :param some_keys: whether it is enough to have the right for some keys. The route then has to check each key.
    :param proposes_body: whether the body contains a proposal. Its limit is then the maximum size of a proposal, if
        that is more than ``body``.
    :param in_base64: whether that proposal is encoded in base64. The limit is then ``body`` plus four thirds of the
        maximum size of a proposal.
    :param for_members_pages: whether the web pages of other members may send requests.
    """

    right: Right | tuple[Right, ...] | None
    kind: RequestKind = RequestKind.DATA
    label: str = "app"
    body: int = 0
    public: bool = False
    some_keys: bool = False
    proposes_body: bool = False
    in_base64: bool = False
    for_members_pages: bool = False

    def __attrs_post_init__(self) -> None:
        if self.right is not None:
            rights = self._rights
            if not rights or not all(isinstance(each, Right) for each in rights):
                raise TypeError(f"right must be a Right, a tuple of them or None, not {self.right!r}")
        for name, kind in (("kind", RequestKind), ("body", int)):
            if not isinstance(getattr(self, name), kind):
                raise TypeError(f"{name} must be of the type {kind}, not {getattr(self, name)!r}")

        if self.public and self.right is not None:
            raise ValueError(f"a public route cannot need the right {self._rights[0].value}")
        if self.public and self.kind not in WITHOUT_SLOT:
            raise ValueError(f"a public route must not take a slot for {self.kind.value}")

    @property
    def _rights(self) -> tuple[Right, ...]:
        if self.right is None:
            return ()
        if isinstance(self.right, tuple):
            return self.right
        return (self.right,)

    def missing_right(self, principal: Principal) -> Right | None:
        """Return a right that a client would need, or None if it has enough.

        :meta private:
        """
        rights = self._rights
        if not rights:
            return None

        has_right = principal.may_somewhere if self.some_keys else principal.may
        if any(map(has_right, rights)):
            return None
        return rights[0]

    def body_limit(self, max_proposal_bytes: int, principal: Principal | None = None) -> int:
        """Return the longest body in bytes.

        :meta private:
        """
        if not self.proposes_body:
            return self.body
        if not self.in_base64:
            return max(self.body, max_proposal_bytes)
        if principal is not None and not principal.may_somewhere(Right.WRITE):
            return self.body  # this client can only send a transaction that reads, which needs no room for values
        return self.body + max_proposal_bytes * 4 // 3


HEALTH: Final = Policy(None, RequestKind.PROBE, "probe", public=True)
STATUS: Final = Policy(None, RequestKind.PROBE, "probe")
ADMINISTER: Final = Policy(Right.ADMINISTER, RequestKind.ADMINISTRATION, "administration", MAX_JSON_BYTES)


@attrs.define(eq=False)
class HttpRequest:
    """A request that the :class:`Policy` of its route has admitted."""

    head: Head
    principal: Principal
    """The client. On a public route it has no rights, whoever has sent the request."""
    refused: Callable[[ApiError], ApiError]  # logs a refusal, and returns it
    body: bytes = b""
    """The whole body."""
    is_revoked: bool = False  # the token was revoked, and the request is about to be aborted

    @property
    def client(self) -> str:
        """Who holds the request's slots: the client's name, or its host if clients have no names.

        :meta private:
        """
        if self.principal is ANYBODY:
            return self.head.caller
        return self.principal.name

    @property
    def method(self) -> str:
        """The HTTP method, such as ``GET``."""
        return self.head.method.decode()

    @property
    def segments(self) -> tuple[bytes, ...]:
        """The path, split at its slashes and then percent-decoded: ``/a/b%2Fc`` is ``(b"a", b"b/c")``."""
        return self.head.segments

    @property
    def query(self) -> bytes:
        """What follows the ``?`` in the URL, not yet decoded."""
        return self.head.target.partition(b"?")[2]

    def header(self, name: str) -> bytes | None:
        """Return the last value of a header, or None if it is missing. The case of the name does not matter."""
        return self.head.header(name.lower().encode())

    def forbid(self, error: RequestRefused | DomainError) -> ApiError:
        """Log that the client lacks a right, and return the error for it.

        :meta private:
        """
        if isinstance(error, DomainError):
            error = without_excluded(error, None)
        return self.refused(ApiError(403, error.reason, error.message, **error.details))

    def log_forbidden(self, failure: Failure) -> Failure:
        """An errback that calls :meth:`forbid` if the reason of the failure is ``forbidden``.

        :meta private:
        """
        error = failure.value
        if isinstance(error, RequestRefused | DomainError) and error.reason == "forbidden":
            return Failure(self.forbid(error))
        return failure
