"""Writer, reader and receiver of snapshots, for use in the reactor thread. Their blocking parts run on an executor."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from twisted.internet.defer import Deferred, succeed
from zope.interface import implementer

from ...errors import StorageError
from ...raft import SnapshotPoint
from .._executor import IExecutor
from .._interfaces import ISnapshotReader, ISnapshotReceiver, ISnapshotWriter, Manifest
from .files import PartsReceiver, PartsWriter
from .format import check_chunk, frame
from .parts import PartsReader

_T = TypeVar("_T")

Publish = Callable[[SnapshotPoint, Callable[[], Deferred[Manifest]]], Coroutine[Deferred[Any], Any, Manifest]]
"""The store's part of publishing. It is called with the position, and a function that makes the snapshot durable."""


def uncancelled(work: Coroutine[Deferred[Any], Any, _T]) -> Deferred[_T]:
    """Run ``work`` to its end, even if the returned Deferred is cancelled."""
    waiting: Deferred[_T] = Deferred()
    Deferred.fromCoroutine(work).chainDeferred(waiting)  # type: ignore[unused-awaitable]
    return waiting


def _check_read(manifest: Manifest, part: int, offset: int, size: int) -> None:
    """Check that a range of bytes is in a snapshot.

    :raises ValueError: if it is outside.
    """
    if not 0 <= part < len(manifest.parts):
        raise ValueError(f"there is no part {part}; the snapshot has {len(manifest.parts)} parts")
    part_size, _ = manifest.parts[part]
    if not 0 <= offset <= part_size or size < 1:
        raise ValueError(f"{size} bytes at offset {offset} exceed part {part}, which has {part_size}")


def _check_receive(manifest: Manifest, position: tuple[int, int], part: int, offset: int, data: bytes) -> None:
    """Check that received bytes are the next ones, without overlap or gap, and fit in the part.

    :raises ValueError: if they are not.
    """
    if (part, offset) != position:
        raise ValueError(f"expected offset {position[1]} of part {position[0]}, not offset {offset} of part {part}")
    if part >= len(manifest.parts):
        raise ValueError("the snapshot is complete")

    part_size, _ = manifest.parts[part]
    left = part_size - offset
    if not 0 < len(data) <= left:
        raise ValueError(f"received {len(data)} bytes for part {part}, which has only {left} left")


class _Unpublished:
    """The base class of :class:`Writer` and :class:`Receiver`: a snapshot that is still being stored.

    The snapshot is either published or aborted. In both cases, the store is notified once, through ``ended``.
    """

    _parts: PartsWriter | PartsReceiver

    def __init__(self, executor: IExecutor, publish: Publish, ended: Callable[[], None]) -> None:
        self._executor = executor
        self._publish = publish
        self._ended = ended
        self._state = "open"

    def abort(self) -> Deferred[None]:
        """Delete the data. After ``publish`` has succeeded it does nothing."""
        if self._state == "ended":
            return succeed(None)
        self._state = "aborted"
        return uncancelled(self._abort())

    async def _abort(self) -> None:
        try:
            await self._executor.run(self._parts.discard)
        finally:
            # The snapshot ends even if its files could not be deleted. The store deletes them when it is next opened.
            self._end()

    def _end(self) -> None:
        if self._state != "ended":
            self._state = "ended"
            self._ended()


@implementer(ISnapshotWriter)
class Writer(_Unpublished):
    """See :class:`ISnapshotWriter`. Small chunks are buffered.

    :param buffer_bytes: the size of the buffer.
    :param publish: the store's part of publishing.
    :param ended: called once, when the snapshot was published or aborted.
    """

    def __init__(
        self,
        executor: IExecutor,
        parts: PartsWriter,
        point: SnapshotPoint,
        publish: Publish,
        ended: Callable[[], None],
        buffer_bytes: int,
    ) -> None:
        super().__init__(executor, publish, ended)
        self._buffer_bytes = buffer_bytes
        self._parts: PartsWriter = parts
        self._point = point
        self._frames: list[bytes] = []
        self._size = 0
        self._failure: Exception | None = None

    def write(self, chunk: bytes) -> Deferred[None]:
        """See :meth:`ISnapshotWriter.write`."""
        return uncancelled(self._write(chunk))

    async def _write(self, chunk: bytes) -> None:
        check_chunk(chunk)
        self._check_usable()
        self._frames.append(frame(chunk))
        self._size += len(chunk)
        if self._size >= self._buffer_bytes:
            frames = self._frames
            self._frames = []
            self._size = 0
            await self._run(self._parts.append, frames)

    def _check_usable(self) -> None:
        if self._failure is not None:
            raise self._failure
        if self._state != "open":
            raise RuntimeError(f"the snapshot writer is {self._state}")

    async def _run(self, call: Callable[..., Any], *args: Any) -> Any:
        try:
            return await self._executor.run(call, *args)
        except Exception as error:
            self._failure = error
            raise

    def publish(self) -> Deferred[Manifest]:
        """See :meth:`ISnapshotWriter.publish`."""
        return uncancelled(self._publish_all())

    async def _publish_all(self) -> Manifest:
        self._check_usable()
        self._state = "published"
        frames = self._frames
        self._frames = []

        def durable() -> Deferred[Manifest]:
            return Deferred.fromCoroutine(self._run(self._publish_parts, frames))

        try:
            manifest = await self._publish(self._point, durable)
        except Exception as error:
            self._failure = error
            raise
        self._end()
        return manifest

    def _publish_parts(self, frames: list[bytes]) -> Manifest:
        """Publish the snapshot, on the executor, unless a write that was still queued has failed meanwhile."""
        if self._failure is not None:
            raise self._failure
        return self._parts.publish(frames, self._point)

    def abort(self) -> Deferred[None]:
        """See :meth:`ISnapshotWriter.abort`. After ``publish`` has succeeded it does nothing."""
        self._frames = []
        return super().abort()


@implementer(ISnapshotReader)
class Reader:
    """See :class:`ISnapshotReader`.

    :param closed: called once, when the reader is closed.
    """

    def __init__(self, executor: IExecutor, parts: PartsReader, manifest: Manifest, closed: Callable[[], None]) -> None:
        self.manifest = manifest
        self._executor = executor
        self._parts = parts
        self._closed: Callable[[], None] | None = closed
        self._chunks: deque[bytes] = deque()

    def read(self, part: int, offset: int, size: int) -> Deferred[bytes]:
        """See :meth:`ISnapshotReader.read`."""
        return uncancelled(self._read(part, offset, size))

    async def _read(self, part: int, offset: int, size: int) -> bytes:
        self._check_open()
        _check_read(self.manifest, part, offset, size)
        data: bytes = await self._executor.run(self._parts.read, part, offset, size)
        return data

    def next_chunk(self) -> Deferred[bytes | None]:
        """See :meth:`ISnapshotReader.next_chunk`."""
        return uncancelled(self._next_chunk())

    async def _next_chunk(self) -> bytes | None:
        self._check_open()
        if not self._chunks:
            self._chunks.extend(await self._executor.run(self._parts.chunks))
        return self._chunks.popleft() if self._chunks else None

    def _check_open(self) -> None:
        if self._closed is None:
            raise RuntimeError("the snapshot reader was closed")

    def close(self) -> None:
        """See :meth:`ISnapshotReader.close`."""
        if self._closed is not None:
            closed = self._closed
            self._closed = None
            self._chunks.clear()
            closed()


@implementer(ISnapshotReceiver)
class Receiver(_Unpublished):
    """See :class:`ISnapshotReceiver`. Only one call may run at a time.

    :param publish: the store's part of publishing.
    :param ended: called once, when the snapshot was published or aborted.
    """

    def __init__(
        self, executor: IExecutor, parts: PartsReceiver, manifest: Manifest, publish: Publish, ended: Callable[[], None]
    ) -> None:
        super().__init__(executor, publish, ended)
        self.manifest = manifest
        self.position = (0, 0)
        self.failed = False
        """Whether the storage failed, so that this receiver cannot continue."""
        self._parts: PartsReceiver = parts
        self._busy = False

    @property
    def complete(self) -> bool:
        """See :attr:`ISnapshotReceiver.complete`."""
        return self.position[0] == len(self.manifest.parts)

    def write(self, part: int, offset: int, data: bytes) -> Deferred[None]:
        """See :meth:`ISnapshotReceiver.write`."""
        return uncancelled(self._write(part, offset, data))

    def _check_usable(self) -> None:
        if self._state != "open":
            raise ValueError(f"this receiver is {self._state}; start a new one")
        if self._busy:
            raise ValueError("the previous bytes are still being written")

    async def _write(self, part: int, offset: int, data: bytes) -> None:
        self._check_usable()
        _check_receive(self.manifest, self.position, part, offset, data)
        self._busy = True
        try:
            await self._executor.run(self._parts.write, part, offset, data)
        except StorageError:
            self.failed = True
            self._state = "failed"
            raise
        except ValueError:
            # The completed part does not match the manifest, so it has to be sent again.
            self.position = (part, 0)
            raise
        finally:
            self._busy = False

        end = offset + len(data)
        part_size, _ = self.manifest.parts[part]
        if end < part_size:
            self.position = (part, end)
        else:
            self.position = (part + 1, 0)

    def publish(self) -> Deferred[Manifest]:
        """See :meth:`ISnapshotReceiver.publish`."""
        return uncancelled(self._publish_all())

    async def _publish_all(self) -> Manifest:
        self._check_usable()
        if not self.complete:
            raise ValueError(f"the snapshot is incomplete: part {self.position[0]} is missing")
        self._state = "published"
        installed = dataclasses.replace(self.manifest, installed=True)

        def durable() -> Deferred[Manifest]:
            return self._executor.run(self._parts.publish, installed)

        try:
            manifest = await self._publish(installed.point, durable)
        except Exception:
            self.failed = True
            self._state = "failed"
            raise
        self._end()
        return manifest
