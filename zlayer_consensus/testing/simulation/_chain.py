"""A state machine around the one under test that keeps a hash over all commands and their results."""

from __future__ import annotations

import zlib
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from itertools import chain
from struct import Struct
from typing import Any

from zope.interface import implementer

from ...errors import DomainError
from ...storage import ApplyContext, IStateDigest, IStateMachine, IStateMachineFiles, StateFile
from ...types import RaftTypes
from .._machine_contracts import restore_snapshot
from ._with_files import ForwardsFiles, forward_timers

__all__ = ["ApplyBroken", "ChainMachine", "ChainTypes", "chained"]


class ApplyBroken(Exception):
    """The exception of an ``apply`` that fails because of a fault."""


_HEAD = Struct("<QQI")
_INDEX = Struct("<Q")
_CONTEXT = Struct("<QQQ")
_NOTHING = (0, 0, 0)


class ChainTypes(RaftTypes):
    """The types of a :class:`ChainMachine`: the application's requests, and its responses with their indexes."""

    def __init__(self, types: RaftTypes) -> None:
        self.request = types.request
        self.response = types.response
        self.request_codec, self.response_codec = types.request_codec, types.response_codec
        self.encode_request = types.encode_request
        self.decode_request = types.decode_request
        self.encode_response = lambda value: _INDEX.pack(value[0]) + types.encode_response(value[1])
        self.own_response = lambda value: [value[0], types.own_response(value[1])]
        self.decode_response = lambda data: [*_INDEX.unpack_from(data), types.decode_response(data[_INDEX.size :])]


@implementer(IStateMachine, IStateDigest)
class ChainMachine:
    """Counts the commands, and hashes them and their results, so that replicas that diverge differ at once.

    The result of a command is ``[index, result]`` with the index of its entry; domain errors pass through.

    :param inner: the application.
    :param types: the application's types; the hash covers the encoded requests and responses.
    :param probe: called with ``(index, count, digest, restored)`` after each command, timer and restored snapshot.
    """

    digest_kind = "chain"
    """See :class:`~zlayer_consensus.storage.IStateDigest`."""

    def __init__(self, inner: IStateMachine, types: RaftTypes, probe: Callable[[int, int, int, bool], object]) -> None:
        self.inner: Any = inner
        self.index, self.count, self.digest = _NOTHING
        self.will_raise = self.has_raised = False
        """Whether the next ``apply`` raises, and whether one has."""
        self._types = types
        self._probe = probe
        self.restores_in_place = getattr(inner, "restores_in_place", False)
        forward_timers(self, inner, self._on_timer)

    def apply(self, command: Any, context: ApplyContext) -> list[Any]:
        """See :meth:`~zlayer_consensus.storage.IStateMachine.apply`."""
        if self.will_raise:
            self.will_raise, self.has_raised = False, True
            raise ApplyBroken("the application ran out of memory")
        digest = zlib.crc32(self._types.encode_request(command), self.digest)
        digest = zlib.crc32(_CONTEXT.pack(context.index, context.time_ms, context.elapsed_ms), digest)
        try:
            result = self.inner.apply(command, context)
        except DomainError as error:
            self._step(context.index, zlib.crc32(repr((error.reason, str(error))).encode(), digest))
            raise
        self._step(context.index, zlib.crc32(self._types.encode_response(result), digest))
        return [context.index, result]

    def _on_timer(self, context: ApplyContext) -> Any:
        result = self.inner.on_timer(context)
        times = _CONTEXT.pack(context.index, context.time_ms, context.elapsed_ms)
        self._step(context.index, zlib.crc32(times, self.digest))
        return result

    def _step(self, index: int, digest: int) -> None:
        self.index, self.count, self.digest = index, self.count + 1, digest
        self._probe(index, self.count, digest, False)

    def state_digest(self) -> bytes:
        """See :class:`~zlayer_consensus.storage.IStateDigest`. A digest of the application itself is not used."""
        return _HEAD.pack(self.index, self.count, self.digest)

    def snapshot(self, version: int) -> Iterator[bytes]:
        """See :meth:`~zlayer_consensus.storage.IStateMachine.snapshot`."""
        head = _HEAD.pack(self.index, self.count, self.digest)
        return _Pieces(head, self.inner.snapshot(version))

    async def restore(self, chunks: AsyncIterator[bytes], files: Sequence[StateFile] = ()) -> None:
        """See :meth:`~zlayer_consensus.storage.IStateMachineFiles.restore`."""
        head = await anext(chunks)
        await restore_snapshot(self.inner, chunks, files)
        self.index, self.count, self.digest = _HEAD.unpack(head)
        self._probe(self.index, self.count, self.digest, True)


@implementer(IStateMachineFiles)
class _ChainMachineFiles(ChainMachine, ForwardsFiles):
    """A :class:`ChainMachine` around a machine with files."""


def chained(inner: IStateMachine, types: RaftTypes, probe: Callable[[int, int, int, bool], object]) -> ChainMachine:
    """Return a :class:`ChainMachine` around a machine with or without files."""
    return (_ChainMachineFiles if IStateMachineFiles.providedBy(inner) else ChainMachine)(inner, types, probe)


class _Pieces(Iterator[bytes]):
    """A snapshot: the piece of the :class:`ChainMachine`, then those of the application."""

    def __init__(self, head: bytes, inner: Iterator[bytes]) -> None:
        self._pieces = chain((head,), inner)
        self._inner = inner

    def __next__(self) -> bytes:
        return next(self._pieces)

    def close(self) -> None:
        close = getattr(self._inner, "close", None)
        if close is not None:
            close()
