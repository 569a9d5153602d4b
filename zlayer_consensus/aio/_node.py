"""The embedded node for asyncio programs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Generic, Self, TypeVar, Unpack, cast, overload

from .. import node as twisted
from .._bridge.methods import Attribute, Proxy, async_method, bind
from .._bridge.node import BaseChanges, BaseNode, Report
from .._encoding.raft_types import Command, Query, Request, Response, State
from .._util.functions import checked_consumer
from ..node import BackupReader, Change, ConsensusNode, ProposeOptions
from ._calls import Calls
from ._member_calls import MemberCalls

_T = TypeVar("_T")


class Leadership(Proxy[twisted.Leadership[Request, Response]], Generic[Request, Response]):
    """One term of this node as the leader; see :class:`zlayer_consensus.node.Leadership`."""

    term = Attribute[int]()
    """The term, which is a fencing token."""

    @overload
    async def propose(
        self, command: Command[_T, Request], /, *, timeout: float | None = None, frees_space: bool = False
    ) -> _T: ...
    @overload
    async def propose(
        self, command: Request, /, *, timeout: float | None = None, frees_space: bool = False
    ) -> Response: ...

    async def propose(self, command: Any, /, *, timeout: float | None = None, frees_space: bool = False) -> Any:
        """Propose a command only in this term; see :meth:`zlayer_consensus.node.Leadership.propose`."""
        return await self._reactor.acall(bind(self._target.propose, command, timeout=timeout, frees_space=frees_space))


class _Changes(BaseChanges[Request, Response]):
    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change[Request, Response]:
        if self._must_wait():
            await self._reactor.acall(self._buffer.wait)
        if not self._buffer.changes:
            raise StopAsyncIteration
        return self._buffer.changes.popleft()


class Node(BaseNode[Request, Response, State], Calls[Request, Response], MemberCalls):
    """A :class:`zlayer_consensus.blocking.Node` for asyncio. ``async with`` starts it and shuts it down.

    Cancelling a call ends the wait, but a command may still be applied.
    """

    register_session = async_method(ConsensusNode.register_session)
    change_membership = async_method(ConsensusNode.change_membership)

    async def start(self) -> Self:
        """Start the node; see :meth:`zlayer_consensus.blocking.Node.start`."""
        self._choose_reactor()
        await self._reactor.acall(self._start, undo=self._undo_start)
        return self

    async def shutdown(self) -> None:
        """Stop the node; see :meth:`zlayer_consensus.blocking.Node.shutdown`."""
        await self._reactor.acall(self._shutdown)

    async def when_stopped(self) -> BaseException | None:
        """Wait until the node has stopped; return the error that has stopped it, or None after :meth:`shutdown`."""
        return await self._reactor.acall(self._service.when_stopped)

    @overload
    async def propose(self, command: Command[_T, Request], /, **options: Unpack[ProposeOptions]) -> _T: ...
    @overload
    async def propose(self, command: Request, /, **options: Unpack[ProposeOptions]) -> Response: ...

    async def propose(self, command: Any, /, **options: Unpack[ProposeOptions]) -> Any:
        """Replicate a command, and return its result; see :meth:`zlayer_consensus.node.ConsensusNode.propose`."""
        return await self._call("propose", command, **options)

    async def query(
        self,
        query: Query[_T, Request],
        /,
        *,
        stale: bool = False,
        timeout: float | None = None,
        forward: bool | None = None,
    ) -> _T:
        """Return the result of a query; see :meth:`zlayer_consensus.node.ConsensusNode.query`."""
        return cast("_T", await self._call("query", query, stale=stale, timeout=timeout, forward=forward))

    async def read_state(
        self,
        read: Callable[[State], _T],
        /,
        *,
        stale: bool = False,
        timeout: float | None = None,
        forward: bool | None = None,
    ) -> _T:
        """Return a copy of ``read(state)``; see :meth:`zlayer_consensus.node.ConsensusNode.read_state`."""
        return await self._reactor.acall(lambda: self._read_state(read, stale=stale, timeout=timeout, forward=forward))

    @overload
    async def wait_until(self, condition: Query[_T | None, Request], /, *, timeout: float | None = None) -> _T: ...
    @overload
    async def wait_until(self, condition: Callable[[State], _T | None], /, *, timeout: float | None = None) -> _T: ...

    async def wait_until(self, condition: Any, /, *, timeout: float | None = None) -> Any:
        """Return the first true result of a query; see :meth:`zlayer_consensus.node.ConsensusNode.wait_until`."""
        return await self._reactor.acall(self._wait_until(condition, timeout))

    async def backup(
        self,
        on_chunk: Callable[[bytes], object],
        *,
        stale: bool = False,
        timeout: float | None = None,
        forward: bool | None = None,
    ) -> int:
        """Save the state of the cluster; see :meth:`zlayer_consensus.node.ConsensusNode.backup`.

        ``on_chunk`` runs in the caller's event loop, so it does not delay the node.
        """
        on_chunk = checked_consumer(on_chunk)
        opening = bind(self._target.serving.open_backup, stale=stale, timeout=timeout, forward=forward)
        backup = await self._reactor.acall(opening, undo=BackupReader.close)
        try:
            while chunk := await self._reactor.acall(backup.read):
                on_chunk(chunk)
        finally:
            self._reactor.post(backup.close)
        return backup.index

    def changes(self) -> AsyncIterator[Change[Request, Response]]:
        """Return an iterator over the changes from now on; see :meth:`zlayer_consensus.blocking.Node.changes`."""
        return _Changes(self)

    def while_leader(
        self, work: Callable[[Self, Leadership[Request, Response]], Awaitable[object]]
    ) -> Callable[[], None]:
        """Run ``work(node, leadership)`` as a task on the running loop, in each term in which this node leads.

        The task is cancelled when leadership ends; see :meth:`zlayer_consensus.node.ConsensusNode.while_leader`.

        :return: a function that ends this.
        """
        loop = asyncio.get_running_loop()

        async def run(leadership: twisted.Leadership[Request, Response]) -> None:
            await work(self, Leadership(self._reactor, leadership))

        def start(leadership: twisted.Leadership[Request, Response], report: Report) -> Callable[[], object]:
            tasks: list[asyncio.Task[None]] = []

            def create_task() -> None:
                tasks.append(loop.create_task(run(leadership)))
                tasks[0].add_done_callback(lambda task: report(None if task.cancelled() else task.exception()))

            loop.call_soon_threadsafe(create_task)
            return lambda: loop.call_soon_threadsafe(lambda: tasks[0].cancel())

        return self._while_leader(work, start)

    async def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return await self._reactor.acall(self._bind(name, *args, **kwargs))

    _administer = _call

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if kind is None or not self._reactor.is_inherited:  # a forked child may leave the block with sys.exit
            await self._reactor.acall(lambda: self._shutdown(raise_cause=kind is None))
