"""Keys and values in a plain state machine, for tests that need any application with routes or typed calls.

It uses only public names. Clients may call :class:`Put`, :class:`Delete`, :class:`Get` and :class:`Scan`. The routes:

- ``PUT /v1/keys/KEY`` sets a key to the body, and ``DELETE`` removes it. Both respond with ``{"version": N}``, and take
  the options ``timeout`` and ``forward=no``, and the headers of a session.
- ``GET /v1/keys/KEY`` responds with the value, and with its version in ``X-ZLayer-Version``. With the option
  ``stale=yes``, the node reads its own state.
- ``GET /v1/keys`` responds with a page of ``entries`` from the key ``start`` on, and with the ``next`` key, if any.
  Keys and values are in Base64.

The status has the field ``keys``, with their ``count``, a ``digest`` of the state and its ``revision``.
"""

from __future__ import annotations

from base64 import b64encode
from dataclasses import dataclass, field
from hashlib import sha256
from urllib.parse import parse_qsl

import zlayer_consensus as zc
from zlayer_consensus.daemon import HttpRequest, HttpResponse, Policy, Right

PAGE = 1000
"""The most entries in a response of ``GET /v1/keys``."""


@dataclass(frozen=True)
class Entry:
    """A key with its value. The version counts how often it was set since it was created."""

    key: bytes
    value: bytes
    version: int


@dataclass(frozen=True)
class Put(zc.Command[int]):
    """Sets a key, and returns its version."""

    key: bytes
    value: bytes


@dataclass(frozen=True)
class Delete(zc.Command[int]):
    """Removes a key, and returns the version that it had, or 0."""

    key: bytes


@dataclass(frozen=True)
class Get(zc.Query[Entry | None]):
    key: bytes


@dataclass(frozen=True)
class Scan(zc.Query[list[Entry]]):
    """Returns the entries from a key on, in the order of their keys."""

    start: bytes = b""
    limit: int = PAGE


@dataclass
class Keys:
    entries: dict[bytes, Entry] = field(default_factory=dict)
    revision: int = 0
    """The number of commands that were applied."""


def apply(state: Keys, command: Put | Delete) -> int:
    state.revision += 1
    former = state.entries.pop(command.key, None)
    version = 0 if former is None else former.version
    if isinstance(command, Put):
        version += 1
        state.entries[command.key] = Entry(command.key, command.value, version)
    return version


def query(state: Keys, asked: Get | Scan) -> Entry | list[Entry] | None:
    if isinstance(asked, Get):
        return state.entries.get(asked.key)
    keys = sorted(key for key in state.entries if key >= asked.start)
    return [state.entries[key] for key in keys[: asked.limit]]


def _status(state: Keys, _principal: object) -> dict[str, object]:
    digest = sha256()
    for key in sorted(state.entries):
        entry = state.entries[key]
        digest.update(b"%d %d %d " % (len(key), len(entry.value), entry.version))
        digest.update(key + entry.value)
    return {"count": len(state.entries), "digest": digest.hexdigest(), "revision": state.revision}


def _options(request: HttpRequest) -> dict[bytes, bytes]:
    return dict(parse_qsl(request.query))


def _key(request: HttpRequest, right: Right) -> bytes:
    key = b"/".join(request.segments[2:])
    if not request.principal.may(right, key, key + b"\0"):
        raise zc.DomainError("forbidden", f"no right to {right.value} this key")
    return key


def _text(data: bytes) -> str:
    return b64encode(data).decode()


class _Routes:
    def __init__(self, host: zc.Host) -> None:
        self._node = host.node
        self._timeout = host.config.effective_proposal_timeout

    async def put(self, request: HttpRequest) -> HttpResponse:
        return await self._propose(request, Put(_key(request, Right.WRITE), request.body))

    async def delete(self, request: HttpRequest) -> HttpResponse:
        return await self._propose(request, Delete(_key(request, Right.WRITE)))

    async def _propose(self, request: HttpRequest, command: Put | Delete) -> HttpResponse:
        session = int(request.header("X-ZLayer-Session") or 0)
        sequence = int(request.header("X-ZLayer-Sequence") or 0)
        options = _options(request)
        timeout = float(options.get(b"timeout", self._timeout))
        forward = False if options.get(b"forward") == b"no" else None
        if session:
            timeout = await self._node.serving.check_session(session, request.principal.name, timeout, forward=forward)
        applied = await self._node.propose_with_index(
            command, session=session, sequence=sequence, timeout=timeout, forward=forward, retry=False
        )
        return HttpResponse.of_json({"version": applied.result})

    async def get(self, request: HttpRequest) -> HttpResponse:
        key = _key(request, Right.READ)
        is_stale = _options(request).get(b"stale") == b"yes"
        entry = await self._node.query(Get(key), stale=is_stale)
        if entry is None:
            return HttpResponse.of_json({"code": "key_not_found"}, 404)
        headers = {"X-ZLayer-Version": str(entry.version)}
        return HttpResponse.of(entry.value, "application/octet-stream", headers=headers)

    async def scan(self, request: HttpRequest) -> HttpResponse:
        start = _options(request).get(b"start", b"")
        found = await self._node.query(Scan(start, PAGE + 1))
        entries = [
            {"key": _text(entry.key), "value": _text(entry.value), "version": entry.version} for entry in found[:PAGE]
        ]
        following = _text(found[PAGE].key) if len(found) > PAGE else None
        return HttpResponse.of_json({"entries": entries, "next": following})


def _setup(host: zc.Host) -> None:
    routes = _Routes(host)
    put = Policy(Right.WRITE, some_keys=True, label="put", proposes_body=True)
    host.add_route("PUT", "/v1/keys/...", put, routes.put)
    host.add_route("DELETE", "/v1/keys/...", Policy(Right.WRITE, some_keys=True, label="delete"), routes.delete)
    host.add_route("GET HEAD", "/v1/keys/...", Policy(Right.READ, some_keys=True, label="get"), routes.get)
    host.add_route("GET HEAD", "/v1/keys", Policy(Right.READ, label="scan"), routes.scan)
    host.add_status_field("keys", _status)


TYPES = zc.declare_raft_types(Put | Delete, int, client_commands=Put | Delete, client_queries=Get | Scan)
KEYS: zc.Application = zc.Application(
    zc.FunctionStateMachine(Keys(), apply).fresh, name="keys", types=TYPES, query=query, setup=_setup
)
NAME = f"{__name__}:KEYS"
"""The application as a configuration file names it."""
