"""The short way to the key-value store, for ``curl``: single keys with their value as the body, and pages of keys."""

from __future__ import annotations

from base64 import b64encode
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred

from ..._access.rights import Right
from ..._http import (
    NO_STORE,
    READ_OPTIONS,
    ApiError,
    Head,
    HttpRequest,
    HttpResponse,
    Options,
    Policy,
    bad,
    has_broken_escape,
    header_lines,
    to_json,
    write_options,
)
from ...daemon import Host
from ...node import Applied
from ._model import (
    MAX_RANGE_KEYS,
    TO_THE_END,
    Delete,
    DeleteResult,
    KeyValue,
    Put,
    PutResult,
    Range,
    RangeResult,
    prefix_end,
)
from ._service import KeyValueService

_NO_KEY: Final = to_json({"code": "key_not_found", "message": "there is no such key", "attributes": {}})
_JSON: Final = b"application/json"
_OCTETS: Final = b"application/octet-stream"
_READ_OPTIONS: Final = (*READ_OPTIONS, "revision")


def _numbered(content_type: bytes, *names: bytes, is_read: bool = True) -> bytes:
    """Return a template for response headers, with a ``%d`` placeholder for each name."""
    numbers = {b"X-ZLayer-" + name: b"%d" for name in names}
    return header_lines({b"Content-Type": content_type, **numbers, **(NO_STORE if is_read else {})})


_KEY_NUMBERS: Final = (b"Revision", b"Create-Revision", b"Mod-Revision", b"Version", b"Index")
_KEY_HEADERS: Final = _numbered(_OCTETS, *_KEY_NUMBERS)
_PUT_HEADERS: Final = _numbered(_JSON, *_KEY_NUMBERS, is_read=False)
_NO_KEY_HEADERS: Final = _numbered(_JSON, b"Revision", b"Index")


class _PageIsFull(Exception):
    """Ends the read of a range at its first part."""

    def __init__(self, page: RangeResult) -> None:
        self.page = page


class KeyValueApi:
    """Serves ``/v1/kv``. Each request is translated into a call of the key-value service."""

    def __init__(self, store: KeyValueService) -> None:
        self._store = store

    def add_to(self, host: Host) -> None:
        """Add the routes."""
        read = partial(Policy, Right.READ, some_keys=True)
        write = partial(Policy, Right.WRITE, some_keys=True)
        host.add_route("GET HEAD", "/v1/kv/...", read(label="get"), self.get)
        host.add_route("PUT", "/v1/kv/...", write(label="put", proposes_body=True), self.put)
        host.add_route("DELETE", "/v1/kv/...", write(label="delete"), self.delete)
        host.add_route("GET HEAD", "/v1/kv", read(label="range"), self.range)

    def get(self, request: HttpRequest) -> Deferred[HttpResponse]:
        """Serve ``GET /v1/kv/{key}``."""
        head = request.head
        key = _key_of(request.head)
        if b"?" not in head.target:
            return self._store.get(request.principal, key).addCallback(_show_key)
        options = Options(head.target, _READ_OPTIONS)
        revision = options.number("revision")
        reading = self._store.get(request.principal, key, revision=revision, stale=options.stale, **options.keywords)
        return reading.addCallback(_show_key, at=revision)

    def put(self, request: HttpRequest) -> Deferred[HttpResponse]:
        """Serve ``PUT /v1/kv/{key}``."""
        command = Put(_key_of(request.head), request.body)
        return self._store.execute(request.principal, command, **write_options(request.head)).addCallback(_show_put)

    def delete(self, request: HttpRequest) -> Deferred[HttpResponse]:
        """Serve ``DELETE /v1/kv/{key}``."""
        command = Delete(_key_of(request.head))
        return self._store.execute(request.principal, command, **write_options(request.head)).addCallback(_show_delete)

    async def range(self, request: HttpRequest) -> HttpResponse:
        """Serve ``GET /v1/kv``: one page of a range."""
        options = Options(request.head.target, (*_READ_OPTIONS, "prefix", "start", "end", "limit"))
        limit = min(options.number("limit") or MAX_RANGE_KEYS, MAX_RANGE_KEYS)
        wanted = Range(*_bounds(options), limit, options.number("revision"))

        def stop(part: RangeResult) -> None:
            raise _PageIsFull(part)

        reading = self._store.range(request.principal, wanted, on_part=stop, stale=options.stale, **options.keywords)
        try:
            page = (await reading).result
        except _PageIsFull as full:
            page = full.page
        revision = wanted.revision or page.revision
        return HttpResponse(200, _numbered(_JSON, b"Revision") % revision, _encode_page(page, revision))


def _key_of(head: Head) -> bytes:
    """Return the key in a path, which may have slashes.

    :raises ApiError: 400.
    """
    if b"%" in head.target and has_broken_escape(head.raw_path):
        raise ApiError(400, "invalid_path", "the path has a % that two hexadecimal digits do not follow")
    return b"/".join(head.segments[2:])


def _bounds(options: Options) -> tuple[bytes, bytes]:
    """Return the first key and the ``range_end``."""
    prefix = options.raw("prefix")
    start = options.raw("start")
    end = options.raw("end")
    if prefix is not None:
        if end is not None:
            raise bad("end", "end and prefix cannot be combined")
        if start is not None and not start.startswith(prefix):
            raise bad("start", "start does not have the prefix")
        return start or prefix, prefix_end(prefix)
    if end == TO_THE_END:
        raise bad("end", "no key comes before this end")
    return start or b"", end or TO_THE_END


def _show_put(applied: Applied[Any]) -> HttpResponse:
    result: PutResult = applied.result
    revision = result.revision
    created = result.create_revision
    version = result.version
    headers = _PUT_HEADERS % (revision, created, revision, version, applied.index)
    body = b'{"revision":%d,"create_revision":%d,"version":%d}\n' % (revision, created, version)
    return HttpResponse(200, headers, body)


def _show_delete(applied: Applied[Any]) -> HttpResponse:
    result: DeleteResult = applied.result
    headers = _NO_KEY_HEADERS % (result.revision, applied.index)
    return HttpResponse(200, headers, to_json({"deleted": bool(result.deleted), "revision": result.revision}))


def _show_key(found: tuple[KeyValue | None, int, int], at: int = 0) -> HttpResponse:
    kv, revision, index = found
    if kv is None:
        return HttpResponse(404, _NO_KEY_HEADERS % (at or revision, index), _NO_KEY)
    headers = _KEY_HEADERS % (at or revision, kv.create_revision, kv.mod_revision, kv.version, index)
    return HttpResponse(200, headers, kv.value)


def _encode_page(page: RangeResult, revision: int) -> bytes:
    # The json module would examine each character of the base64, and block the event loop for 30 ms.
    pair = b'{"key":"%b","value":"%b","create_revision":%d,"mod_revision":%d,"version":%d}'
    kvs = b",".join(
        pair % (b64encode(kv.key), b64encode(kv.value), kv.create_revision, kv.mod_revision, kv.version)
        for kv in page.kvs
    )
    rest = b'true,"next":"%b"' % b64encode(page.kvs[-1].key + b"\0") if page.more else b'false,"next":null'
    return b'{"revision":%d,"kvs":[%b],"more":%b}\n' % (revision, kvs, rest)
