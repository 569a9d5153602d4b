"""Plugs gRPC into the client listener, with the policies, the clients and the errors of etcd's JSON paths."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import attrs

from ..._http import Head, LimitedSite, Route
from ..._util.admission import TimeBudget
from ...kv import KeyValueService
from ...kv._etcd import EtcdError
from ...kv._etcd.responses import Responder
from ...node import ConsensusNode
from ._access import Gate, HttpRequest
from ._errors import ErrorResponses

if TYPE_CHECKING:
    from ._router import Router


@attrs.frozen
class GrpcHost:
    """What the gRPC server needs of the node."""

    _node: ConsensusNode
    _router: Router
    _gate: Gate
    _errors: ErrorResponses
    _max_proposal_bytes: int

    def load(self, store: KeyValueService, responder: Responder, budget: TimeBudget) -> Callable[[LimitedSite], object]:
        """Import gRPC, and return a function that makes a site serve it, or refuse it if the extra is missing."""
        try:
            from ...kv._etcd import grpc
        except ImportError as error:
            reason = f"install this package with its extra grpc, and restart the node ({error})"
            return lambda site: site.refuse_http2(reason)
        methods = grpc.Services(store, responder, budget, self._gate.check_password).methods()
        return lambda site: grpc.GrpcServer(site, self, methods)

    def not_ready(self) -> str:
        """Return why the node is not ready, or an empty string."""
        return self._node.metrics().not_ready

    def admit(self, head: Head) -> tuple[HttpRequest, Route]:
        """Check a call like a request for the JSON path in its head."""
        policy = self._router.find(head).policy
        principal = self._gate.admit(head, policy)
        return principal, Route(policy.body_limit(self._max_proposal_bytes, principal), policy.kind, policy.label)

    def follow(self, head: Head, principal: Any, revoke: Callable[[], None]) -> Callable[[], object]:
        """See :meth:`Gate.follow_call`."""
        return self._gate.follow_call(revoke, head, principal, revoke)

    def explain(self, error: BaseException | None, head: Head) -> EtcdError:
        """Count an error, and return etcd's form of it."""
        return self._errors.translate(error, head)
