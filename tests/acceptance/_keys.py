"""The application of most scenarios, and the requests with which they use it.

It is the state machine of ``tests.kits.applications.keys``, with a command that sets several keys at once.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import zlayer_consensus as zc
from tests.kits.applications import keys
from tests.kits.applications.keys import Delete, Entry, Get, Put, Scan

from ._http import Request, Response

if TYPE_CHECKING:
    from ._harness import Harness

__all__ = ["APPLICATION", "JSON", "Contents", "Keys", "PutAll", "as_text"]

JSON: Final = {"Content-Type": "application/json"}


@dataclass(frozen=True)
class PutAll(zc.Command[list[int]]):
    """Sets keys, and returns their versions."""

    puts: list[Put]


def _apply(state: keys.Keys, command: Put | Delete | PutAll) -> int | list[int]:
    if isinstance(command, PutAll):
        return [keys.apply(state, each) for each in command.puts]
    return keys.apply(state, command)


APPLICATION: Final[zc.Application[Any, Any, Any]] = keys.KEYS.replace(
    state=zc.FunctionStateMachine(keys.Keys(), _apply).fresh,
    types=zc.declare_raft_types(
        Put | Delete | PutAll, client_commands=Put | Delete | PutAll, client_queries=Get | Scan
    ),
    frees_space=lambda command: isinstance(command, Delete),
)


def as_text(data: str | bytes) -> str:
    """Return a key or a value as JSON has it."""
    return b64encode(data.encode() if isinstance(data, str) else data).decode()


class Contents(NamedTuple):
    """What a status says about the state. ``writes`` counts the writes that have taken effect."""

    digest: str
    keys: int
    writes: int


class Keys:
    """Makes requests, and reads their responses. A subclass does that for another application with keys.

    ``options`` is the query of a URL, with its question mark.
    """

    application = f"{__name__}:APPLICATION"

    def put(self, key: str, value: bytes, options: str = "") -> Request:
        return _call("Put", {"key": as_text(key), "value": as_text(value)}, options)

    def put_as_body(self, key: str, value: bytes, options: str = "") -> Request:
        """Return a request whose body is the value, so that the node can refuse it by its size alone."""
        return Request("PUT", f"/v1/keys/{key}{options}", value)

    def put_all(self, values: Mapping[str, bytes], options: str = "") -> Request:
        puts = [{"key": as_text(key), "value": as_text(value)} for key, value in values.items()]
        return _call("PutAll", {"puts": puts}, options)

    def delete(self, key: str, options: str = "") -> Request:
        return _call("Delete", {"key": as_text(key)}, options)

    def get(self, key: str, options: str = "") -> Request:
        return _call("Get", {"key": as_text(key)}, options)

    def scan(self, start: str, limit: int, options: str = "") -> Request:
        return _call("Scan", {"start": as_text(start), "limit": limit}, options)

    def version_in(self, response: Response) -> int:
        """Return the version that a put has given its key."""
        return int(response.value["result"])

    def is_result(self, response: Response) -> bool:
        """Return whether a get was served, whether or not its key exists."""
        return response.code == 200

    def entry_in(self, response: Response, key: str) -> Entry | None:
        """Return what a get of this key has found."""
        found = response.value["result"]
        return None if found is None else self._entry(found["Entry"])  # in a union, a class is wrapped in its name

    def entries_in(self, response: Response) -> Sequence[Entry]:
        """Return what a scan has found."""
        return [self._entry(each) for each in response.value["result"]]

    def _entry(self, found: Mapping[str, Any]) -> Entry:
        return Entry(b64decode(found["key"]), b64decode(found["value"]), found["version"])

    def contents(self, status: Mapping[str, Any]) -> Contents | None:
        """Return what a status says about the state; None while a snapshot is being installed."""
        found = status["application_status"].get("keys")
        return Contents(found["digest"], found["count"], found["revision"]) if found else None

    async def release_space(self, harness: Harness) -> None:
        """Do what else is needed so that deleted keys take no space. Here, that is nothing."""


def _call(name: str, arguments: object, options: str) -> Request:
    return Request("POST", f"/v1/calls/{name}{options}", json.dumps(arguments).encode(), JSON)
