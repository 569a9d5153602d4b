"""The calls for keys, for any driver, and how they reach a cluster over HTTP. Nothing here imports Twisted."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Annotated, Any, Final, cast

import attrs
import msgspec

from ...._calls.timeouts import check_timeout
from ....client import JSON, CallResponse, Calls, ClusterCalls, Request, Retry, json_as
from ....errors import DomainError
from .._commands import APPLICATION_NAME, encode, encode_query, load_result
from .._model import (
    MAX_RANGE_KEYS,
    MAX_RESULT_BYTES,
    TO_THE_END,
    Command,
    Compact,
    CompactResult,
    Compare,
    Delete,
    DeleteResult,
    KeepAlive,
    KeyValue,
    Operation,
    Put,
    PutResult,
    Range,
    RangeResult,
    Result,
    TimeToLive,
    Txn,
    TxnResult,
    prefix_end,
    to_bytes,
)
from .._validation import validate
from ._iterators import raises_if_resumed

V3_HEADERS: Final = {**JSON, "X-ZLayer-Errors": "native"}
_FIRST_KEY: Final = b"\0"
_FIRST_PAGE: Final = 32
"""The number of keys in the first page of a scan, while the size of the values is not known."""

Execute = Callable[[Command, float, float | None], Awaitable[Result]]
Read = Callable[[Range, bool, float], Awaitable[RangeResult]]


class Keys:
    """Validates requests, and passes them to two primitives. The public clients have its calls under the same names.

    :param timeout: the default timeout of each call, in seconds.
    :param execute, read: see ``_execute`` and ``_range`` of :class:`BaseKeyValueClient`.
    :param check: raises an exception if the client cannot be used now.
    """

    def __init__(self, timeout: float, execute: Execute, read: Read, check: Callable[[], object]) -> None:
        check_timeout(timeout)
        self.timeout = timeout
        self._execute = execute
        self._read = read
        self._check = check

    def seconds(self, timeout: float | None) -> float:
        """Check the timeout of a call; return it, or else the default."""
        check_timeout(timeout)
        return self.timeout if timeout is None else timeout

    async def execute(self, command: Command, timeout: float | None = None, silence: float | None = None) -> Any:
        """Execute a command once, and return its result. A range is read linearizably."""
        if isinstance(command, Range):
            return await self.read(command, timeout=timeout)
        self._check()
        validate(command)
        return await self._execute(command, self.seconds(timeout), silence)

    async def read(self, request: Range, stale: bool = False, timeout: float | None = None) -> RangeResult:
        """Read a range."""
        self._check()
        validate(request)
        return await self._read(request, stale, self.seconds(timeout))

    async def get(
        self, key: bytes | str, *, revision: int = 0, stale: bool = False, timeout: float | None = None
    ) -> KeyValue | None:
        """Return ``key`` with its value and its revisions.

        :param revision: read the key as of this revision; 0 for the newest.
        :param stale: read a member's local state, which may be out of date but needs no leader. Otherwise the read
            reflects every write that was acknowledged before it.
        :param timeout: seconds; by default the client's ``timeout``.
        :return: None if there is no such key.
        :raises DomainError: with the reason ``compacted`` or ``future_revision``, if the store lacks ``revision``.
        """
        result = await self.read(Range(key, revision=revision), stale, timeout)
        return result.kvs[0] if result.kvs else None

    async def put(
        self, key: bytes | str, value: bytes | str, *, lease: int = 0, timeout: float | None = None
    ) -> PutResult:
        """Set ``key`` to ``value``, and return the new revision in a result. A ``str`` is encoded in UTF-8.

        :param lease: the :attr:`~Lease.id` of a lease with which the key is deleted. With 0, the key has none.
        :param timeout: seconds; by default the client's ``timeout``.
        :raises DomainError: if the store refuses it, as with the reason ``lease_not_found``.
        :raises OutcomeUnknown: the write may have been applied, or may still be.
        """
        return cast("PutResult", await self.execute(Put(key, value, lease), timeout))

    async def delete(self, key: bytes | str, *, timeout: float | None = None) -> DeleteResult:
        """Delete ``key``, and return a result whose ``deleted`` is 1 if it existed, and otherwise 0.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises OutcomeUnknown: the write may have been applied, or may still be.
        """
        return cast("DeleteResult", await self.execute(Delete(key), timeout))

    async def delete_prefix(self, prefix: bytes | str, *, timeout: float | None = None) -> DeleteResult:
        """Delete all keys that start with ``prefix``. An empty prefix deletes every key.

        Up to 10,000 keys are deleted atomically. More are deleted in parts, in the order of the keys, which also needs
        the right to read them. The timeout then applies to each part, and after an error some parts may be deleted.

        :param timeout: seconds; by default the client's ``timeout``.
        :return: the number of all deleted keys, and the revision after the last part.
        """
        rest = range_of(prefix)
        start = rest.key
        end = rest.range_end
        deleted = 0
        stop = end
        while True:
            try:
                result = await self.execute(Delete(start, stop), timeout=timeout)
            except DomainError as error:
                if error.reason != "too_many_keys":
                    raise
            else:
                deleted += result.deleted
                if stop == end:
                    return DeleteResult(result.revision, deleted)
                start = stop
            page = await self.read(Range(start, end, MAX_RANGE_KEYS, keys_only=True), timeout=timeout)
            stop = page.kvs[-1].key + b"\0" if page.more else end

    async def range(
        self,
        prefix: bytes | str = b"",
        *,
        start: bytes | str = b"",
        end: bytes | str = b"",
        limit: int = 0,
        revision: int = 0,
        keys_only: bool = False,
        stale: bool = False,
        timeout: float | None = None,
    ) -> RangeResult:
        """Return any number of keys at one revision, in byte order. :meth:`scan` needs less memory for many.

        :param prefix: only keys that start with this prefix.
        :param start, end: only keys from ``start`` up to, but not including, ``end``.
        :param limit: the maximum number of keys; 0 for all.
        :param keys_only: leave out the values.
        :param revision: read as of this revision; 0 for the newest.
        :param stale: read a member's local state, which may be out of date but needs no leader.
        :param timeout: seconds; by default the client's ``timeout``.
        :raises DomainError: with the reason ``compacted`` or ``future_revision``, if the store lacks ``revision``.
        """
        request = attrs.evolve(range_of(prefix, start, end), limit=limit, revision=revision, keys_only=keys_only)
        return await self.read(request, stale, timeout)

    @raises_if_resumed
    async def scan(
        self,
        prefix: bytes | str = b"",
        *,
        start: bytes | str = b"",
        end: bytes | str = b"",
        revision: int = 0,
        stale: bool = False,
    ) -> AsyncIterator[KeyValue]:
        """Iterate over the keys that start with ``prefix``, from ``start`` up to but not including ``end``, in pages.

        All are read as of ``revision``; 0 is the newest. With ``stale``, they come from a member's local state.
        Each page is read with :meth:`range`, within the client's ``timeout``, and the iteration raises its errors.

        :raises DomainError: with the reason ``compacted`` or ``future_revision``, if the store lacks the revision. A
            slow scan gets the first one, too, once the store's history no longer reaches back to its first page.
        :raises RuntimeError: if you go on after an error or a cancelled wait. Start a new scan instead.
        """
        limit = _FIRST_PAGE
        while True:
            page = await self.range(prefix, start=start, end=end, limit=limit, revision=revision, stale=stale)
            for each in page.kvs:
                yield each
            if not page.more:
                return
            start = page.kvs[-1].key + b"\0"
            revision = revision or page.revision
            size = sum(len(each.key) + len(each.value) for each in page.kvs)
            limit = max(1, min(MAX_RANGE_KEYS, limit * MAX_RESULT_BYTES // size))

    async def txn(
        self,
        compare: Sequence[Compare] = (),
        success: Sequence[Operation] = (),
        failure: Sequence[Operation] = (),
        *,
        timeout: float | None = None,
    ) -> TxnResult:
        """Atomically execute the operations of ``success`` in order if all of ``compare`` hold, else of ``failure``.

        :param timeout: seconds; by default the client's ``timeout``.
        :return: which branch ran, and the result of each of its operations.
        :raises DomainError: if the store refuses it, as with the reason ``duplicate_key``.
        :raises OutcomeUnknown: the write may have been applied, or may still be.
        """
        return cast("TxnResult", await self.execute(Txn(compare, success, failure), timeout))

    async def compact(self, revision: int, *, timeout: float | None = None) -> int:
        """Remove the history before ``revision``; return the oldest revision that can still be read.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises DomainError: with the reason ``compacted`` or ``future_revision``, if the store lacks ``revision``.
        :raises OutcomeUnknown: the history may have been removed, or may still be.
        """
        result: CompactResult = await self.execute(Compact(revision), timeout)
        return result.compacted


class RemoteKeys(Keys):
    """The keys of a cluster that is reached over HTTP."""

    def __init__(self, cluster: ClusterCalls) -> None:
        super().__init__(cluster.timeout, self.send_command, self.send_query, cluster.check)
        self._cluster = cluster
        self._calls = Calls(cluster.connection, APPLICATION_NAME)

    async def send_command(self, command: Command, timeout: float, silence: float | None) -> Result:
        """Send a valid command."""
        data = encode(command)
        parse = partial(_result_of, command)
        if isinstance(command, KeepAlive | TimeToLive):
            return await self._calls.propose_repeatable(data, timeout, silence, parse)
        return await self._calls.propose(data, timeout, parse)

    async def send_query(self, request: Range, stale: bool, timeout: float) -> RangeResult:
        """Read a valid range."""
        return await self._calls.query(encode_query(request), timeout, stale, partial(_range_result_of, request))

    async def leases(self, *, timeout: float | None = None) -> list[int]:
        """Return the ids of the leases that this client may see, in ascending order. The read is linearizable.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises NotLeader, DeadlineExceeded: if there was no leader, or no result, in time.
        """
        request = Request("POST", "/v3/lease/leases", b"{}", V3_HEADERS, waits=True)
        found = await self._cluster.send(request, timeout, Retry.ALWAYS, json_as(_Leases))
        return sorted(int(each.id) for each in found.leases)


class _Lease(msgspec.Struct):
    id: Annotated[str, msgspec.Meta(pattern=r"\A-?[0-9]{1,20}\Z")] = msgspec.field(name="ID")


class _Leases(msgspec.Struct):
    header: dict[str, Any]
    leases: tuple[_Lease, ...] = ()


def _result_of(command: Command, response: CallResponse) -> Result:
    return load_result(response.body, command)


def _range_result_of(request: Range, response: CallResponse) -> RangeResult:
    result = cast("RangeResult", load_result(response.body, request))
    if response.parts:
        parts = [cast("RangeResult", load_result(each, request)) for each in response.parts]
        result = attrs.evolve(result, kvs=tuple(kv for each in (*parts, result) for kv in each.kvs))
    if result.more and not (result.kvs or request.count_only):
        raise ValueError("a page has no key after which the next one could start")
    return result


def range_of(prefix: bytes | str, start: bytes | str = b"", end: bytes | str = b"") -> Range:
    """Return the keys that have a prefix, and are between two optional bounds."""
    prefix = to_bytes(prefix)
    start = to_bytes(start)
    end = to_bytes(end)
    if not all(isinstance(each, bytes) for each in (prefix, start, end)):
        raise TypeError("the key must be bytes or str")
    first = max(prefix, start, _FIRST_KEY)
    bound = prefix_end(prefix)
    if end == TO_THE_END:  # as a bound given here, it is before every key
        return Range(first + b"\0", first + b"\0")
    return Range(first, end if end and (bound == TO_THE_END or end < bound) else bound)
