"""The key-value store over HTTP: single keys with their value as the body, ranges and transactions as JSON."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

from twisted.internet.defer import Deferred
from twisted.web.iweb import IRequest

from ...errors import DeadlineExceeded, DomainError, SessionExpired
from ...kv import (
    ANYBODY,
    Client,
    Compact,
    Delete,
    KeyValue,
    KeyValueMachine,
    Page,
    Put,
    Range,
    Right,
    Txn,
    decode_result,
    encode,
    frees_space,
    prefix_end,
)
from ...node import Applied, ConsensusNode
from ...web import Head, HttpResponse, header_lines
from ._access import Principal, principal_of
from ._http import (
    NO_STORE,
    ApiError,
    Options,
    bad,
    has_broken_escape,
    integer_field,
    json_fields,
    read_json,
    reply,
    reply_json,
    to_json,
    write_options,
)
from ._txn import encode_page, encode_txn_result, parse_txn

T = TypeVar("T")

_NO_KEY: Final = to_json({"code": "key_not_found", "message": "there is no such key", "attributes": {}})
_JSON: Final = b"application/json"
_OCTETS: Final = b"application/octet-stream"
_READ_OPTIONS: Final = ("consistency", "forward", "revision", "timeout")


def _numbered(content_type: bytes, *names: bytes, is_read: bool = True) -> bytes:
    """Return a template for response headers, with a ``%d`` placeholder for each name."""
    numbers = {b"X-ZLayer-" + name: b"%d" for name in names}
    return header_lines({b"Content-Type": content_type, **numbers, **(NO_STORE if is_read else {})})


_KEY_NUMBERS: Final = (b"Revision", b"Create-Revision", b"Mod-Revision", b"Version", b"Index")
_KEY_HEADERS: Final = _numbered(_OCTETS, *_KEY_NUMBERS)
_PUT_HEADERS: Final = _numbered(_JSON, *_KEY_NUMBERS, is_read=False)
_NO_KEY_HEADERS: Final = _numbered(_JSON, b"Revision", b"Index")


class KeyValueApi:
    """Serves one node's key-value store.

    :param node: the :class:`~zlayer_consensus.node.ConsensusNode`.
    :param machine: its state machine.
    :param clock: an ``IReactorTime``, for the timeout of values that are read from disk.
    :param read_timeout: this timeout in seconds, unless the request sets another.
    """

    def __init__(self, node: ConsensusNode, machine: Any, clock: Any, read_timeout: float) -> None:
        self._node = node
        self._machine = machine
        self._clock = clock
        self._read_timeout = read_timeout

    def get(self, head: Head, principal: Principal) -> Deferred[HttpResponse]:
        """Serve ``GET /v1/kv/{key}``."""
        key = _key_of(head, principal, Right.READ)
        if not key:
            raise DomainError("empty_key", "a key has at least one byte")
        options = Options(head.target, _READ_OPTIONS) if b"?" in head.target else None
        revision = options.number("revision") if options else 0

        def read(machine: Any) -> tuple[Any, int, int]:
            return machine.get(key, revision), revision or machine.revision, machine.index

        return self._read(options, read, _show_key)

    def put(self, head: Head, principal: Principal, value: bytes) -> Deferred[HttpResponse]:
        """Serve ``PUT /v1/kv/{key}``."""
        key, keywords = _key_of(head, principal, Right.WRITE), write_options(head)
        return self._propose(principal.client, encode(Put(key, value)), keywords).addCallback(_show_put)

    def delete(self, head: Head, principal: Principal) -> Deferred[HttpResponse]:
        """Serve ``DELETE /v1/kv/{key}``."""
        key, keywords = _key_of(head, principal, Right.WRITE), write_options(head) | {"frees_space": True}
        return self._propose(principal.client, encode(Delete(key)), keywords).addCallback(_show_delete)

    def _propose(self, client: Client, command: bytes, keywords: dict[str, Any]) -> Deferred[Applied]:
        """Propose a command. A session that belongs to another client is refused as if it did not exist.

        :param keywords: for ``propose``.
        """
        if "session" not in keywords or client is ANYBODY:
            return self._node.propose_with_index(command, **keywords)
        session, timeout = keywords["session"], keywords.get("timeout")
        started, waited = self._clock.seconds(), False

        def propose(owner: str | None) -> Any:
            if owner != client.name:
                raise SessionExpired(session)
            if waited:  # the timeout is for both steps together
                seconds = timeout or self._read_timeout
                keywords["timeout"] = started + seconds - self._clock.seconds()
                if keywords["timeout"] <= 0:
                    raise DeadlineExceeded("the check of the session", seconds)
            return self._node.propose_with_index(command, **keywords)

        checking = self._node.session_owner(session, timeout=timeout, forward=keywords.get("forward"))
        waited = not checking.called
        return checking.addCallback(propose)

    def _read(self, options: Options | None, read: Callable[[Any], Any], show: Callable[[Any], T]) -> Deferred[T]:
        """Return what ``show`` makes of the tuple that ``read`` returns.

        If the values are on disk, the first item of this tuple is a Deferred. ``show`` gets its result.
        """
        machine = self._machine
        if isinstance(machine, KeyValueMachine):
            return self._read_with(options, lambda _: show(read(machine)))
        seconds = (options.timeout if options else None) or self._read_timeout
        found = self._read_with(options, lambda _: read(machine))
        return found.addCallback(self._wait_for_disk, seconds).addCallback(show)

    def _wait_for_disk(self, found: tuple[Deferred[Any], Any], seconds: float) -> Deferred[Any]:
        def too_late(_result: object, _timeout: float) -> None:
            raise DeadlineExceeded("read", seconds)

        values, *rest = found
        waiting: Deferred[Any] = values.addTimeout(seconds, self._clock, too_late)
        return waiting.addCallback(lambda values: (values, *rest))

    def _read_with(self, options: Options | None, read: Callable[[Any], Any]) -> Deferred[Any]:
        if options is None:
            return self._node.read_state(read)
        if options.raw("consistency") == b"lease":
            raise bad("consistency", "lease reads are not offered; use linearizable or stale", "lease_reads_refused")
        if options.choice("consistency", ("linearizable", "stale")) == "stale":
            return self._node.read_state(read, options.timeout, linearizable=False)
        return self._node.read_state(read, options.timeout, forward=options.forward)

    # --- ranges and transactions: routed by Klein

    def range(self, request: IRequest) -> Deferred[bytes]:
        """Serve ``GET /v1/kv``."""
        options = Options(request.uri, (*_READ_OPTIONS, "prefix", "start", "end", "limit"))
        start, end = _bounds(options)
        principal_of(request).need(Right.READ, start, end)
        limit, revision = options.number("limit"), options.number("revision")

        def read(machine: Any) -> tuple[Any, int]:
            return machine.range(start, end, limit=limit, revision=revision), machine.index

        def show(found: tuple[Page, int]) -> bytes:
            page, index = found
            headers = {b"x-zlayer-revision": b"%d" % page.revision, b"x-zlayer-index": b"%d" % index}
            return reply(request, 200, encode_page(page), _JSON, headers)

        return self._read(options, read, show)

    async def transact(self, request: IRequest) -> bytes:
        """Serve ``POST /v1/txn``."""
        keywords = write_options(Head.of(request))
        txn = parse_txn(read_json(request))
        _check_rights(request, txn)
        keywords["frees_space"] = frees_space(txn)
        applied = await self._propose(principal_of(request).client, encode(txn), keywords)
        result: Any = decode_result(applied.result)
        headers = {
            b"x-zlayer-revision": b"%d" % result.revision,
            b"x-zlayer-index": b"%d" % applied.index,
        }
        return reply(request, 200, encode_txn_result(result), _JSON, headers)

    async def compact(self, request: IRequest) -> bytes:
        """Serve ``POST /v1/compact``."""
        keywords = write_options(Head.of(request))
        body = json_fields(read_json(request), "the body", ("revision",))
        command = Compact(integer_field(body["revision"], "revision", 1))
        applied = await self._propose(principal_of(request).client, encode(command), keywords | {"frees_space": True})
        result: Any = decode_result(applied.result)
        value = {"revision": result.revision, "compacted_revision": result.compacted}
        return reply_json(request, value, headers={b"x-zlayer-index": b"%d" % applied.index})


def _key_of(head: Head, principal: Principal, right: Right) -> bytes:
    """Return the key in a path, which may have slashes, if the client has a right for it.

    :raises ApiError: 400 or 403.
    """
    if b"%" in head.target and has_broken_escape(head.raw_path):
        raise ApiError(400, "invalid_path", "the path has a % that two hexadecimal digits do not follow")
    key = b"/".join(head.segments[2:])
    principal.need(right, key, key + b"\0")
    return key


def _check_rights(request: IRequest, txn: Txn) -> None:
    """Check the client's rights for both branches, since it is not yet known which will be executed."""
    for compare in txn.compare:
        principal_of(request).need(Right.READ, compare.key, compare.key + b"\0")
    for operation in (*txn.success, *txn.failure):
        assert not isinstance(operation, Txn)
        right = Right.READ if isinstance(operation, Range) else Right.WRITE
        principal_of(request).need(right, operation.key, operation.key + b"\0")


def _show_put(applied: Applied) -> HttpResponse:
    _, revision, created, version = applied.result  # see decode_result, which would take longer
    headers = _PUT_HEADERS % (revision, created, revision, version, applied.index)
    body = b'{"revision":%d,"create_revision":%d,"version":%d}\n' % (revision, created, version)
    return HttpResponse(200, headers, body)


def _show_delete(applied: Applied) -> HttpResponse:
    result: Any = decode_result(applied.result)
    headers = _NO_KEY_HEADERS % (result.revision, applied.index)
    return HttpResponse(200, headers, to_json({"deleted": bool(result.deleted), "revision": result.revision}))


def _show_key(found: tuple[KeyValue | None, int, int]) -> HttpResponse:
    kv, revision, index = found
    if kv is None:
        return HttpResponse(404, _NO_KEY_HEADERS % (revision, index), _NO_KEY)
    headers = _KEY_HEADERS % (revision, kv.create_revision, kv.mod_revision, kv.version, index)
    return HttpResponse(200, headers, kv.value)


def _bounds(options: Options) -> tuple[bytes, bytes | None]:
    prefix, start, end = options.raw("prefix"), options.raw("start"), options.raw("end")
    if prefix is not None:
        if end is not None:
            raise bad("end", "end and prefix cannot be combined")
        if start is not None and not start.startswith(prefix):
            raise bad("start", "start does not have the prefix")
        bound = prefix_end(prefix)
        return start or prefix, None if bound == b"\0" else bound
    return start or b"", end or None
