"""What an error is over HTTP: one status, and a JSON body with a stable code, a sentence and attributes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.iweb import IRequest

from ... import errors
from ...network import HttpAnswer, header_lines
from ...node import ConsensusNode
from ._http import ApiError, Headers, to_json

__all__ = ["answered_errors", "error_answer", "error_reply"]

_log = Logger()

answered_errors: Final[Counter[str]] = Counter()
"""How often this process has answered with an error, by code. What an application refuses counts as one code, since
it may have any number of reasons."""

_REFUSED: Final = {
    "key_too_long": 413,
    "too_many_keys": 413,
    "too_many_operations": 413,
    "result_too_large": 413,
    "compacted": 410,
    "future_revision": 400,
    "empty_key": 400,
    "invalid_range": 400,
    "invalid_limit": 400,
    "invalid_revision": 400,
    "invalid_compare": 400,
    "invalid_command": 400,
    "duplicate_key": 400,
}
"""Statuses of what the key-value store refuses, by reason."""


def error_reply(request: IRequest, node: ConsensusNode | None, error: BaseException | None) -> bytes:
    """Set up the response for an error, and return its body; see :func:`error_answer`."""
    return error_answer(error, node, request.method + b" " + request.path).set_up(request)


def error_answer(error: BaseException | None, node: ConsensusNode | None, target: bytes) -> HttpAnswer:
    """Return the answer for an error.

    :param node: whose configuration knows the leader's address; None while the node recovers.
    :param target: method and path of the request, for the log if the error is a defect.
    """
    answered_errors[error.code if isinstance(error, ApiError | errors.ConsensusError) else "internal"] += 1
    if isinstance(error, ApiError):
        return _answer(error.status, error.code, error.message, error.attributes, error.headers)
    if isinstance(error, errors.NotLeader):
        return _not_leader(node, error)
    if isinstance(error, errors.DomainError):
        status = _REFUSED.get(error.reason, error.http_status)
        return _answer(status, error.reason, str(error), error.details)
    if isinstance(error, errors.ConsensusError):
        headers = {b"retry-after": b"1"} if error.http_status in (429, 503) else {}
        return _answer(error.http_status, error.code, str(error), error.attributes(), headers)
    _log.failure("{target!r} failed", Failure(error), target=target.decode("latin-1"))
    return error_answer(errors.InternalError(), node, target)


def _not_leader(node: ConsensusNode | None, error: errors.NotLeader) -> HttpAnswer:
    # The address comes from the configuration, never from another node's message.
    leader = None if node is None else node.leader_member()
    if leader is None:
        attributes: dict[str, object] = {"leader_id": None, "leader_client_address": ""}
        message = "no leader is known at the moment; this request has done nothing"
        return _answer(503, "no_leader", message, attributes, {b"retry-after": b"1"})
    address = leader.client_address
    attributes = {"leader_id": leader.node_id, "leader_client_address": address}
    headers = {b"x-leader-addr": address.encode("ascii", "backslashreplace")} if address else {}
    message = f"this node is not the leader; node {leader.node_id} leads"
    return _answer(error.http_status, error.code, message, attributes, headers)


def _answer(
    status: int, code: str, message: str, attributes: Mapping[str, Any], headers: Headers | None = None
) -> HttpAnswer:
    value = {"code": code, "message": message, "attributes": dict(attributes)}
    lines = header_lines({b"content-type": b"application/json", **(headers or {})})
    return HttpAnswer(status, lines, to_json(value))
