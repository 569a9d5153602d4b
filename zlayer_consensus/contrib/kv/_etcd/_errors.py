"""Translates the errors of the node's own HTTP interface into those of etcd."""

from __future__ import annotations

import json
from enum import IntEnum
from http import HTTPStatus
from typing import Final, NamedTuple


class Code(IntEnum):
    """The status codes of gRPC."""

    OK = 0
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


class EtcdError(NamedTuple):
    """An error as etcd reports it.

    :param status: the HTTP status.
    :param code: the gRPC code.
    :param detail: an explanation, where etcd's message does not say enough; or empty.
    """

    status: int
    code: int
    message: str
    detail: str = ""

    def body(self, *, of_stream: bool = False) -> bytes:
        """Return the body of the response.

        :param of_stream: whether the request was for a watch or a keepalive, whose errors have another form.
        """
        value: dict[str, object] = {"error": self.message, "code": self.code, "message": self.message}
        if of_stream:
            statuses = {"http_code": self.status, "http_status": HTTPStatus(self.status).phrase}
            value = {"error": {"grpc_code": self.code, "message": self.message, **statuses}}
        if self.detail:
            value["detail"] = self.detail
        return json.dumps(value, separators=(",", ":")).encode() + b"\n"


def _known(status: int, code: Code, text: str) -> EtcdError:
    return EtcdError(status, code, f"etcdserver: {text}")


_NO_LEADER: Final = _known(503, Code.UNAVAILABLE, "no leader")
_TIMED_OUT: Final = _known(503, Code.UNAVAILABLE, "request timed out")
_NO_SPACE: Final = _known(429, Code.RESOURCE_EXHAUSTED, "mvcc: database space exceeded")
_TOO_LARGE: Final = _known(400, Code.INVALID_ARGUMENT, "request is too large")
_NO_TOKEN: Final = _known(400, Code.INVALID_ARGUMENT, "user name is empty")
_TOO_MANY_REQUESTS: Final = _known(429, Code.RESOURCE_EXHAUSTED, "too many requests")

_BY_CODE: Final = {
    "empty_key": _known(400, Code.INVALID_ARGUMENT, "key is not provided"),
    "duplicate_key": _known(400, Code.INVALID_ARGUMENT, "duplicate key given in txn request"),
    "too_many_operations": _known(400, Code.INVALID_ARGUMENT, "too many operations in txn request"),
    "key_not_found": _known(400, Code.INVALID_ARGUMENT, "key not found"),
    "value_provided": _known(400, Code.INVALID_ARGUMENT, "value is provided"),
    "lease_provided": _known(400, Code.INVALID_ARGUMENT, "lease is provided"),
    "lease_not_found": _known(404, Code.NOT_FOUND, "requested lease not found"),
    "lease_exists": _known(400, Code.FAILED_PRECONDITION, "lease already exists"),
    "invalid_ttl": _known(400, Code.OUT_OF_RANGE, "too large lease TTL"),
    "compacted": _known(400, Code.OUT_OF_RANGE, "mvcc: required revision has been compacted"),
    "future_revision": _known(400, Code.OUT_OF_RANGE, "mvcc: required revision is a future revision"),
    "authentication_disabled": _known(400, Code.FAILED_PRECONDITION, "authentication is not enabled"),
    "authentication_failed": _known(400, Code.INVALID_ARGUMENT, "authentication failed, invalid user ID or password"),
    "unauthorized": _known(401, Code.UNAUTHENTICATED, "invalid auth token"),
    "forbidden": _known(403, Code.PERMISSION_DENIED, "permission denied"),
    "deadline_exceeded": _TIMED_OUT,
    "outcome_unknown": _TIMED_OUT,
    "not_leader": _NO_LEADER,
    "out_of_space": _NO_SPACE,
    "quota_exceeded": _NO_SPACE,
}
"""Clients compare these texts, so they must be exactly those of etcd."""

_BY_STATUS: Final = {
    403: (403, Code.PERMISSION_DENIED),
    404: (404, Code.NOT_FOUND),
    405: (405, Code.UNIMPLEMENTED),
    408: (408, Code.DEADLINE_EXCEEDED),
    409: (400, Code.FAILED_PRECONDITION),
    421: (503, Code.UNAVAILABLE),
}
"""For errors that etcd does not have. They keep their own message."""


def translate_error(status: int, code: str, message: str, *, has_token: bool) -> EtcdError:
    """Return etcd's error for the status, the code and the message of one of the node's own.

    Whatever may go better at another node gets the code 14, at which clients try the next one.

    :param has_token: whether the request had the header ``Authorization``.
    """
    if code == "unauthorized" and not has_token:
        return _NO_TOKEN
    if code in _BY_CODE:
        return _BY_CODE[code]
    if status == 413:
        return _TOO_LARGE._replace(detail=message)
    if status == 429:
        return _TOO_MANY_REQUESTS._replace(detail=message)
    if code in ("overloaded", "command_too_new"):
        return EtcdError(503, Code.UNAVAILABLE, message)
    if status > 500:
        return _NO_LEADER._replace(detail=message)
    other = (500, Code.INTERNAL) if status == 500 else (400, Code.INVALID_ARGUMENT)
    return EtcdError(*_BY_STATUS.get(status, other), message)
