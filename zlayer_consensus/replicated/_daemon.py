"""An operator's access to the data of a class: its fields or its database, and its timers, schedules and tasks."""

from __future__ import annotations

import time
from typing import Annotated, Any, Final, Literal

from attrs import evolve
from msgspec import Meta, Struct
from twisted.web.iweb import IRequest

from .._access.rights import Right
from .._http import ADMINISTER, ApiError, Options, bad, read_json, reply, reply_json
from ..daemon._api._clients._application import need
from ..daemon._api._web._access import principal_of
from ..daemon._api._web._routes import route
from ..node import ConsensusNode, ConversionStep
from . import ClassMachine, FieldsMachine, list_calls

_DEFAULT_LIMIT, _MAX_LIMIT = 20, 200
_MAX_ITEMS: Final = 1000
_CONVERSION_TIMEOUT: Final = 10.0
_MAX_OFFSET: Final = 1 << 32


class _Sql(Struct):
    sql: Annotated[str, Meta(min_length=1)]
    write: bool = False


class _Change(Struct):
    action: Literal["cancel", "run", "reset"]
    id: Annotated[str, Meta(max_length=200)]


class DataApi:
    """Sends the private commands and queries that every class inherits.

    The right to administer gives no access to data by itself, so a client also needs that to read, or to write.
    """

    def __init__(self, node: ConsensusNode) -> None:
        self._node = node

    @route("GET", "/v1/fields", evolve(ADMINISTER, body=0))
    async def fields(self, request: IRequest) -> bytes:
        """Serve ``GET /v1/fields``. Unlike a query, it lets entries be applied while a thread decodes its items."""
        options = Options(request.uri, ("name", "key", "offset", "limit", "forward", "timeout"))
        name, key = ((each or b"").decode(errors="replace") for each in map(options.raw, ("name", "key")))
        offset, limit = min(options.number("offset"), _MAX_OFFSET), options.number("limit") or _MAX_ITEMS
        if limit > _MAX_ITEMS:
            raise bad("limit", f"limit is at most {_MAX_ITEMS}; use offset for further items")
        need(principal_of(request), Right.READ, "read fields")
        machine = self._node.machine
        if not isinstance(machine, FieldsMachine):
            reason = "use zconsensus sql" if isinstance(machine, ClassMachine) else "it is not a subclass of Replicated"
            raise self._wrong_kind(f"fields: {reason}")
        await self._node.ensure_linearizable(**options.keywords)
        pages = machine.pages()
        if options.raw("name") is None:
            return reply_json(request, {"fields": pages.fields()})
        page = pages.page(name, offset, limit) if options.raw("key") is None else pages.item(name, key)
        timeout = options.timeout or _CONVERSION_TIMEOUT
        body = await self._node.serving.convert(page.as_json, page.size, timeout, ConversionStep(is_query=True))
        return reply(request, 200, body, b"application/json")

    @route("POST", "/v1/sql", ADMINISTER)
    async def sql(self, request: IRequest) -> bytes:
        """Serve ``POST /v1/sql``."""
        keywords = Options(request.uri, ("forward", "timeout")).keywords
        body, client = read_json(request, _Sql), principal_of(request)
        need(client, Right.READ, "read the database")
        if body.write:
            need(client, Right.WRITE, "change the database")
            command = self._method("_zconsensus_write_sql", "SQL database")(client.name, body.sql)
            result = await self._node.propose(command, retry=False, **keywords)
        else:
            result = await self._node.query(self._method("_zconsensus_read_sql", "SQL database")(body.sql), **keywords)
        return reply(request, 200, f"{result}\n".encode(), b"application/json")

    @route("GET", "/v1/timers", evolve(ADMINISTER, body=0))
    async def timers(self, request: IRequest) -> bytes:
        """Serve ``GET /v1/timers``."""
        options = Options(request.uri, ("method", "failing", "offset", "limit", "forward", "timeout"))
        method = (options.raw("method") or b"").decode(errors="replace")
        only_failing = options.choice("failing", ("yes", "no")) == "yes"
        offset, limit = min(options.number("offset"), _MAX_OFFSET), options.number("limit") or _DEFAULT_LIMIT
        if limit > _MAX_LIMIT:
            raise bad("limit", f"limit is at most {_MAX_LIMIT}; use offset for further calls")
        need(principal_of(request), Right.READ, "list timers")
        self._method("_zconsensus_change_timer", "timers to list")
        await self._node.ensure_linearizable(**options.keywords)
        now_ms = self._node.serving.elapsed_ms, int(time.time() * 1000)
        groups = list_calls(self._node.machine.records, now_ms, method, only_failing, slice(offset, offset + limit))
        return reply_json(request, {"groups": list(groups)})

    @route("POST", "/v1/timers", ADMINISTER)
    async def change_timer(self, request: IRequest) -> bytes:
        """Serve ``POST /v1/timers``."""
        keywords = Options(request.uri, ("forward", "timeout")).keywords
        body, client = read_json(request, _Change), principal_of(request)
        need(client, Right.WRITE, "change timers")
        command = self._method("_zconsensus_change_timer", "timers to change")(client.name, body.action, body.id)
        return reply_json(request, {"method": await self._node.propose(command, retry=False, **keywords)})

    def _method(self, name: str, what: str) -> Any:
        """Return a method of the application's class, or refuse an application of another kind."""
        machine = self._node.machine
        if isinstance(machine, ClassMachine) and (method := getattr(machine.definition.cls, name, None)):
            return method
        base = "ReplicatedDatabase" if name.endswith("sql") else "Replicated"
        raise self._wrong_kind(f"{what}: it is not a subclass of {base}")

    def _wrong_kind(self, lacking: str) -> ApiError:
        application = self._node.metrics().application
        message = f"the application {application} has no {lacking}"
        return ApiError(409, "wrong_kind", message, application=application)
