"""Writes responses. As in etcd, 64-bit integers are strings, and a field whose value is zero or empty is left out.

Keys and values do not pass through the json module, which would examine each character of their base64 for escapes.
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from ..kv import (
    Changes,
    CompactResult,
    DeleteResult,
    Event,
    HistoryResult,
    KeyValue,
    LeaseResult,
    OperationResult,
    PutResult,
    RangeResult,
    TxnResult,
)

SERVER_VERSION: Final = "3.5.1"
"""The version of etcd whose protocol is served. Clients choose their paths by it, and need three plain numbers."""
CLUSTER_VERSION: Final = "3.5.0"
_LEASES_PER_PART: Final = 20_000
_OPERATION_NAMES: Final = {
    PutResult: b"put",
    DeleteResult: b"delete_range",
    RangeResult: b"range",
    TxnResult: b"txn",
}


class Encoder(NamedTuple):
    """Writes the responses of one node, at one moment. Each method returns a whole body, unless it says otherwise.

    :param cluster_id: the cluster's 16 bytes, of which the first 8 become etcd's id.
    :param member_id: the node's id.
    :param term: the ``raft_term``.
    :param extended: whether to add the fields that etcd does not have.
    """

    cluster_id: bytes
    member_id: int
    term: int
    extended: bool = False

    def _header(self, revision: int) -> bytes:
        cluster_id = int.from_bytes(self.cluster_id[:8]) or 1
        numbers = _number(b"revision", revision) + _number(b"raft_term", self.term)
        return b'"header":{"cluster_id":"%d","member_id":"%d"%b}' % (cluster_id, self.member_id, numbers)

    def message(self, fields: Mapping[str, object], revision: int = 0) -> bytes:
        """Return a small response with any fields. Integers become strings."""
        rest = json.dumps(_plain(fields), separators=(",", ":")).encode()[1:-1]
        return b"{%b%b%b}" % (self._header(revision), b"," if rest else b"", rest)

    # Keys

    def operation(self, result: OperationResult) -> bytes:
        """Return the response to ``kv/range``, ``kv/put``, ``kv/deleterange`` or ``kv/txn``."""
        return b"{%b%b}" % (self._header(result.revision), self._after_header(result))

    def _after_header(self, result: OperationResult) -> bytes:
        """Return the fields that follow the header, each with a comma before it."""
        if isinstance(result, PutResult):
            fields = b"" if result.prev_kv is None else b',"prev_kv":' + _key_value(result.prev_kv)
            if self.extended:
                fields += b',"create_revision":"%d","version":"%d"' % (result.create_revision, result.version)
            return fields
        if isinstance(result, RangeResult):
            return _list(b"kvs", map(_key_value, result.kvs)) + _after_keys(result)
        if isinstance(result, DeleteResult):
            return _number(b"deleted", result.deleted) + _list(b"prev_kvs", map(_key_value, result.prev_kvs))
        return _flag(b"succeeded", result.succeeded) + _list(b"responses", map(self._nested, result.results))

    def _nested(self, result: OperationResult) -> bytes:
        header = b"" if isinstance(result, TxnResult) else b'"revision":"%d"' % result.revision
        return b'{"response_%b":{"header":{%b}%b}}' % (
            _OPERATION_NAMES[type(result)],
            header,
            self._after_header(result),
        )

    def range_part(self, part: RangeResult, *, is_first: bool) -> bytes:
        """Return a part of a large response to ``kv/range``. It must have keys."""
        start = b'{%b,"kvs":[' % self._header(part.revision) if is_first else b","
        return start + b",".join(map(_key_value, part.kvs))

    def range_end(self, rest: RangeResult) -> bytes:
        """Return what follows the last :meth:`range_part`."""
        return b"%b]%b}" % (self.range_part(rest, is_first=False) if rest.kvs else b"", _after_keys(rest))

    def compaction(self, result: CompactResult) -> bytes:
        """Return the response to ``kv/compaction``."""
        return b"{%b}" % self._header(result.revision)

    def history(self, result: HistoryResult) -> bytes:
        """Return the response to ``kv/history``."""
        fields = {"changes": result.changes, "size": result.size, "compact_revision": result.compacted}
        return self.message(fields, result.revision)

    # Leases

    def grant(self, result: LeaseResult) -> bytes:
        """Return the response to ``lease/grant``."""
        fields = _number(b"ID", result.lease) + _number(b"TTL", result.granted_ttl)
        return b"{%b%b}" % (self._header(result.revision), fields)

    def keep_alive(self, result: LeaseResult) -> bytes:
        """Return the response to ``lease/keepalive``. It has no ``TTL`` if the lease has ended."""
        return b'{"result":%b}\n' % self.grant(result)

    def revoke(self, result: DeleteResult) -> bytes:
        """Return the response to ``lease/revoke``."""
        return b"{%b%b}" % (self._header(result.revision), self._after_header(result) if self.extended else b"")

    def time_to_live(self, result: LeaseResult) -> bytes:
        """Return the response to ``lease/timetolive``."""
        numbers = _number(b"ID", result.lease) + _number(b"TTL", result.ttl)
        numbers += _number(b"grantedTTL", result.granted_ttl)
        keys = _list(b"keys", (b'"%b"' % b64encode(key) for key in result.keys))
        return b"{%b%b%b}" % (self._header(result.revision), numbers, keys)

    def leases(self, revision: int, ids: Sequence[int]) -> Iterator[tuple[bytes, bool]]:
        """Iterate over the parts of the response to ``lease/leases``, each with whether it is the last."""
        if not ids:
            yield b"{%b}" % self._header(revision), True
        for start in range(0, len(ids), _LEASES_PER_PART):
            end = start + _LEASES_PER_PART
            before = b"," if start else b'{%b,"leases":[' % self._header(revision)
            after = b"]}" if end >= len(ids) else b""
            yield before + b",".join([b'{"ID":"%d"}' % each for each in ids[start:end]]) + after, bool(after)

    # Watches. Each of these methods returns one message, which is one line.

    def _watch_message(self, revision: int, watch_id: int, fields: bytes) -> bytes:
        return b'{"result":{%b%b%b}}\n' % (self._header(revision), _number(b"watch_id", watch_id), fields)

    def watch_created(self, revision: int, watch_id: int) -> bytes:
        """Return the first message of a watch."""
        return self._watch_message(revision, watch_id, b',"created":true')

    def watch_of_nothing(self, revision: int) -> bytes:
        """Return the only message of a watch whose range is empty."""
        fields = b',"created":true,"canceled":true,"cancel_reason":"mvcc: watcher range is empty"'
        return self._watch_message(revision, -1, fields)

    def watch_changes(self, changes: Changes, watch_id: int) -> bytes:
        """Return a message with events, or with only the header to report progress."""
        fields = _flag(b"fragment", changes.fragment) + _list(b"events", map(_event, changes.events))
        return self._watch_message(changes.revision, watch_id, fields)

    def watch_compacted(self, oldest: int, watch_id: int) -> bytes:
        """Return the last message of a watch that the history does not cover.

        Its header has no revision, because a client might resume the watch after it.
        """
        return self._watch_message(0, watch_id, b',"canceled":true,"compact_revision":"%d"' % oldest)


def _number(name: bytes, value: int) -> bytes:
    return b',"%b":"%d"' % (name, value) if value else b""


def _flag(name: bytes, value: bool) -> bytes:
    return b',"%b":true' % name if value else b""


def _list(name: bytes, items: Iterable[bytes]) -> bytes:
    joined = b",".join(items)
    return b',"%b":[%b]' % (name, joined) if joined else b""


def _after_keys(result: RangeResult) -> bytes:
    return _flag(b"more", result.more) + _number(b"count", result.count)


def _key_value(kv: KeyValue) -> bytes:
    key, value, create_revision, mod_revision, version, lease = kv
    return b'{"key":"%b","create_revision":"%d","mod_revision":"%d","version":"%d"%b%b}' % (
        b64encode(key),
        create_revision,
        mod_revision,
        version,
        b',"value":"%b"' % b64encode(value) if value else b"",
        b',"lease":"%d"' % lease if lease else b"",
    )


def _event(event: Event) -> bytes:
    kv, prev_kv = event
    before = b"" if prev_kv is None else b',"prev_kv":' + _key_value(prev_kv)
    if event.deleted:
        return b'{"type":"DELETE","kv":{"key":"%b","mod_revision":"%d"}%b}' % (
            b64encode(kv.key),
            kv.mod_revision,
            before,
        )
    return b'{"kv":%b%b}' % (_key_value(kv), before)


def _plain(value: object) -> object:
    if isinstance(value, Mapping):
        return {name: _plain(each) for name, each in value.items() if each}
    if isinstance(value, list):
        return [_plain(each) for each in value]
    return str(value) if type(value) is int else value
