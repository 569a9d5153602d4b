"""One run: the same requests to both servers, and the differences between their responses."""

from __future__ import annotations

import json
import os
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from typing import Any, Final, NamedTuple

from tests.contrib.kits.real_nodes.clusters import Store
from tests.kits.real_nodes.clusters import Etcd
from zlayer_consensus.contrib.kv._model import MIN_TTL

from ._grpc import GrpcConnection
from ._requests import Fields, Requests, first_requests

__all__ = ["Comparison", "comparison"]

_TIMEOUT: Final = 30.0
_OPEN_WATCHES: Final = 8
_IDS: Final = ("cluster_id", "member_id", "raft_term")
_CHOSEN_ID: Final = re.compile(r"\b\d{16,19}\b")

_Connection = HTTPConnection | GrpcConnection
_Response = HTTPResponse | GrpcConnection


class _Server:
    """A client of one server. It translates lease ids chosen by the server into ids common to both servers."""

    def __init__(self, address: tuple[str, int], grpc: bool) -> None:
        self._address = address
        self._grpc = grpc
        self._connection = self.connect()
        self._own_ids: dict[str, str] = {}
        self._common_ids: dict[str, str] = {}

    def connect(self) -> _Connection:
        return (GrpcConnection if self._grpc else HTTPConnection)(*self._address, timeout=_TIMEOUT)

    def close(self) -> None:
        self._connection.close()

    def rename_lease(self, own: str, common: str) -> None:
        self._own_ids[common], self._common_ids[own] = own, common

    def post(self, url: str, body: str, connection: _Connection | None = None) -> _Response:
        connection = connection or self._connection
        connection.request("POST", url, _renamed(body, self._own_ids).encode())
        return connection.getresponse()

    def parse(self, text: bytes) -> Fields:
        """Parse a message and normalize the fields that may differ. An error is reduced to its code."""
        message: Fields = json.loads(_renamed(text.decode(), self._common_ids))
        if "error" in message:
            return {"error": message["code"] if "code" in message else message["error"]["grpc_code"]}
        result = message.get("result", message)
        result["header"] |= {name: "any" for name in _IDS if name in result["header"]}
        for name in ("keys", "leases"):
            if name in result:
                result[name].sort(key=str)
        if "grantedTTL" in result and 0 <= int(result["grantedTTL"]) - int(result["TTL"]) < 10_000:
            result["TTL"] = "a little less"
        if "cancel_reason" in result:
            result["cancel_reason"] = "any"
        return message


def _renamed(text: str, ids: dict[str, str]) -> str:
    return _CHOSEN_ID.sub(lambda match: ids.get(match[0], match[0]), text)


class _Watch(NamedTuple):
    """A watch that is open at both servers."""

    request: Fields
    body: str
    streams: list[_Response]
    connections: ExitStack


class Comparison:
    """Sends the requests of one seed to two servers whose stores are empty.

    :ivar outcomes: how often etcd gave each error code at each path, with 0 for success; and the number of ``events``.
    """

    def __init__(self, etcd: tuple[str, int], ours: tuple[str, int], seed: int, grpc: bool) -> None:
        self.outcomes: Counter[str] = Counter()
        self._servers = _Server(etcd, grpc), _Server(ours, grpc)
        self._mistakes = 0.0 if grpc else 0.06
        self._requests = Requests(seed)
        self._watches: list[_Watch] = []
        self._differences: list[str] = []
        self._chosen_leases = 0

    def close(self) -> None:
        """Close all connections."""
        for watch in self._watches:
            watch.connections.close()
        for server in self._servers:
            server.close()

    def run(self, count: int) -> Iterator[str]:
        """
        Send ``count`` random requests, and yield a description of each difference.

        The run ends early if the revisions of the stores differ, because all further responses would then differ.
        """
        for path, fields in first_requests():
            self._step(path, fields)
        for number in range(1, count + 1):
            path, fields = self._requests.next()
            # etcd has no error code of its own for a stream that is malformed.
            if path not in ("watch", "lease/keepalive") and self._requests.random.random() < self._mistakes:
                self._exchange(path, self._requests.malformed_body(fields))
            else:
                self._step(path, fields)
            self._finish_watches(keep=_OPEN_WATCHES if number < count else 0)
            if self._differences:
                yield from (f"request {number}: {difference}" for difference in self._differences)
                self._differences.clear()
                self._call("kv/range", {"key": b"\0", "range_end": b"\0"})
                if self._differences:
                    yield f"the stores differ now: {self._differences[0]}"
                    return

    def _step(self, path: str, fields: Fields) -> None:
        requests = self._requests
        if path == "watch":
            self._open_watch(fields)
            return
        if path == "kv/compaction":
            self._finish_watches(keep=0)  # what a watch has read by then is a matter of timing
        response = self._call(path, fields)
        if "error" in response:
            return
        if path == "kv/compaction":
            requests.compacted = fields["revision"]
        elif path == "lease/revoke":
            requests.leases.remove(fields["ID"])
        elif path == "lease/grant" and int(response["TTL"]) > MIN_TTL:
            requests.leases.append(int(response["ID"]))
        elif path == "lease/grant":
            for server in self._servers:  # it may have expired already
                server.post("/v3/lease/revoke", json.dumps({"ID": response["ID"]})).read()

    def _call(self, path: str, fields: Fields) -> Fields:
        body = self._requests.body(fields) or ("{}" if path == "lease/keepalive" else "")
        return self._exchange(path, body, chooses_id=path == "lease/grant" and "ID" not in fields)

    def _exchange(self, path: str, body: str, *, chooses_id: bool = False) -> Fields:
        """Send a request to both servers, compare the responses, and return etcd's."""
        url = self._requests.url(path)
        responses = [server.parse(server.post(url, body).read()) for server in self._servers]
        if chooses_id and all("ID" in response for response in responses):
            # In both servers, such ids are greater than the others, and grow. So comparisons with them agree.
            self._chosen_leases += 1
            for server, response in zip(self._servers, responses, strict=True):
                common = str(10**15 + self._chosen_leases)
                server.rename_lease(response["ID"], common)
                response["ID"] = common
        self._compare(f"{url} {body}", *responses)
        expected = responses[0]
        self.outcomes[f"{path} {expected.get('error', 0)}"] += 1
        self._requests.revision = int(expected.get("header", {}).get("revision", self._requests.revision))
        return expected

    def _compare(self, request: str, expected: object, found: object) -> None:
        if found != expected:
            where, expected, found = _first_difference("response", expected, found)
            self._differences.append(f"{request}\n  at {where}\n  etcd: {expected!s:.600}\n  ours: {found!s:.600}")

    # Watches stay open during later requests, so they report both past and new events.

    def _open_watch(self, fields: Fields) -> None:
        url, body, request = self._requests.url("watch"), self._requests.body(fields), fields["create_request"]
        with ExitStack() as stack:
            streams = [each.post(url, body, stack.enter_context(closing(each.connect()))) for each in self._servers]

            def compare_next() -> Fields:
                messages = [each.parse(stream.readline()) for each, stream in zip(self._servers, streams, strict=True)]
                self._compare(f"{url} {body}", *messages)
                return messages[0]

            outcome = "0"
            if compare_next()["result"].get("canceled"):
                outcome = "refused"
            elif self._differences:
                return
            elif 0 != request.get("start_revision", 0) < self._requests.compacted:
                outcome = "compacted"
                compare_next()
            else:
                self._watches.append(_Watch(request, body, streams, stack.pop_all()))
            self.outcomes[f"watch {outcome}"] += 1

    def _finish_watches(self, keep: int) -> None:
        """Compare the events of the oldest watches, and close them."""
        while len(self._watches) > keep:
            watch = self._watches.pop(0)
            with watch.connections:
                start, filters = watch.request.get("start_revision", 0), set(watch.request.get("filters", ()))
                if len(filters) == 2 or start > self._requests.revision + 10:
                    continue  # it has no event to wait for
                # These changes mark the end of the events.
                key = watch.request["key"] or b"\0"
                while True:
                    self._call("kv/put", {"key": key})
                    if self._requests.revision >= start:
                        break
                if any(each.name == "NOPUT" for each in filters):
                    self._call("kv/deleterange", {"key": key})
                expected, found = map(self._events, self._servers, watch.streams)
                self._compare(f"the events of {watch.body}", expected, found)
                self.outcomes["events"] += len(expected)

    def _events(self, server: _Server, stream: _Response) -> list[Fields]:
        """Return the events up to the present revision, each with the other fields of its message."""
        events: list[Fields] = []
        revision = 0
        while revision < self._requests.revision:
            try:
                message = server.parse(stream.readline()).get("result", {})
            except TimeoutError:
                return [*events, {"silent after": revision, "server": self._servers.index(server)}]
            if "events" not in message:
                return [*events, message]
            batch, sent_at = message.pop("events"), int(message["header"].pop("revision"))
            first, last = (int(event["kv"]["mod_revision"]) for event in (batch[0], batch[-1]))
            if not revision < first <= last <= sent_at:
                return [*events, {"after": revision, "from": first, "to": last, "in a message of": sent_at}]
            revision = last
            events += [message | event for event in batch]
        # etcd loses the deletions of the compacted revision.
        lost = ("DELETE", str(self._requests.compacted))
        return [event for event in events if (event.get("type"), event["kv"]["mod_revision"]) != lost]


def _first_difference(where: str, expected: Any, found: Any) -> tuple[str, Any, Any]:
    """Return the path of the innermost difference between two values, and the two values at that path."""
    if isinstance(expected, dict) and isinstance(found, dict) and expected.keys() == found.keys():
        name = next(name for name in expected if expected[name] != found[name])
        return _first_difference(f"{where}.{name}", expected[name], found[name])
    if isinstance(expected, list) and isinstance(found, list):
        for number, pair in enumerate(zip(expected, found, strict=False)):
            if pair[0] != pair[1]:
                return _first_difference(f"{where}[{number}]", *pair)
    return where, expected, found


@contextmanager
def comparison(directory: str, seed: int, *, grpc: bool = False) -> Iterator[Comparison]:
    """Start one etcd and one node with their data in ``directory``, and stop them afterwards."""
    with Store(os.path.join(directory, "ours"), 1) as ours:
        ours.wait_ready()  # otherwise etcd may pick the same ports
        with Etcd(os.path.join(directory, "etcd"), 1) as etcd:
            etcd.wait_ready()
            with closing(Comparison(etcd.address(0), ours.address(0), seed, grpc)) as run:
                yield run
