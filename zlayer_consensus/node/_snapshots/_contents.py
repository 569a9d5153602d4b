"""The contents of a snapshot, as checked chunks: the session table, and then the application's state."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from itertools import chain, islice
from typing import Any

from twisted.internet.defer import CancelledError, Deferred

from ...errors import (
    InvariantBroken,
    SnapshotFailed,
    StorageError,
)
from ...storage import MAX_CHUNK_BYTES
from .._execution._replies import describe


@contextmanager
def as_snapshot_failed(index: int) -> Iterator[None]:
    """Turn the exceptions that the application raises while it produces its state into ``SnapshotFailed``.

    :param index: the entry after which the state is taken.
    :raises SnapshotFailed: for any exception but a storage error, a broken invariant or a cancellation, which are
        raised as they are.
    """
    try:
        yield
    except (StorageError, InvariantBroken, CancelledError, GeneratorExit):
        raise
    except BaseException as error:  # as with apply, this includes SystemExit and the like
        raise SnapshotFailed(index, describe(error)) from error


class SnapshotChunks(Iterator[Any]):
    """Iterates over the contents of a snapshot: the chunks of the session table, and then those of the application.

    Between its chunks, the application may yield Deferreds, which the consumer has to wait for.

    This is not a generator, because closing one that has not started would not close the application's iterator.

    :param index: the entry after which the state is taken.
    """

    def __init__(self, sessions: Iterator[bytes], chunks: object, index: int) -> None:
        self._sessions = sessions
        # Iterating over a Deferred would skip its result, and over a dict its values.
        if not isinstance(chunks, Iterable) or isinstance(chunks, Deferred | Mapping):
            raise TypeError(f"snapshot has returned {type(chunks).__qualname__}, not an iterator")
        self._source = iter(chunks)
        self._chunks = self._source
        self._index = index
        self._first: list[Any] = []

    def capture(self) -> None:
        """Fetch the application's first chunk now, because a generator reads the state only when it is started."""
        with self.converting_errors():
            self._first = list(islice(self._source, 1))
        self._chunks = chain(self._first, self._source)

    def converting_errors(self) -> AbstractContextManager[None]:
        """Convert exceptions of the application; see :func:`as_snapshot_failed`."""
        return as_snapshot_failed(self._index)

    def __next__(self) -> Any:
        table = next(self._sessions, None)
        if table is not None:
            return table

        with self.converting_errors():
            for chunk in self._chunks:
                if not isinstance(chunk, bytes | Deferred):
                    raise TypeError(f"snapshot has yielded a chunk of type {type(chunk).__qualname__}, not bytes")
                if isinstance(chunk, bytes) and len(chunk) > MAX_CHUNK_BYTES:
                    raise ValueError(
                        f"snapshot has yielded a chunk of {len(chunk):,} bytes, and the limit is {MAX_CHUNK_BYTES:,}; "
                        "divide the state among several"
                    )
                return chunk
        raise StopIteration

    def close(self) -> None:
        """End the application's work, also if the snapshot has ended before its first Deferred was waited for."""
        if self._first and isinstance(self._first[0], Deferred):
            waiting = self._first[0]
            _ = waiting.addErrback(lambda _failure: None)
            waiting.cancel()

        close = getattr(self._source, "close", None)
        if close is not None:
            close()
