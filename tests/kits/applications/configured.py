"""Custom applications, which a configuration file can name by their dotted paths."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

from twisted.internet.defer import Deferred
from twisted.web.iweb import IRequest
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET
from zope.interface import implementer

from zlayer_consensus import Application
from zlayer_consensus.storage import ApplyContext, IStateMachine

__all__ = ["Counter", "Total", "counter", "fixed_counter", "total"]


class _Page(Resource):
    """POST proposes a command built from the body, and GET reads the state machine. Both respond with JSON."""

    isLeaf = True

    def __init__(self, node: Any, command: Callable[[bytes], Any], show: Callable[[Any], Any]) -> None:
        super().__init__()
        self._node, self._command, self._show = node, command, show

    def render_POST(self, request: IRequest) -> int:
        return self._respond(request, self._node.propose(self._command(request.content.read())))

    def render_GET(self, request: IRequest) -> int:
        return self._respond(request, self._node.read_state(self._show))

    @staticmethod
    def _respond(request: IRequest, waiting: Deferred[Any]) -> int:
        def show(value: Any, code: int = 200) -> None:
            body = json.dumps(value).encode()
            request.setResponseCode(code)
            request.setHeader(b"content-length", b"%d" % len(body))
            request.write(body)
            request.finish()

        _ = waiting.addCallbacks(show, lambda failure: show(str(failure.value), 500))
        return NOT_DONE_YET


@implementer(IStateMachine)
class Counter:
    """Adds up numbers, with a deliberate bug: it raises an exception for 13."""

    def __init__(self) -> None:
        self.value = 0

    def apply(self, command: int, context: ApplyContext) -> int:
        """Add a number; return the sum."""
        if command == 13:
            raise ArithmeticError("unlucky")
        self.value += command
        return self.value

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        """Yield the sum."""
        return iter([b"%d" % self.value])

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        """Read the sum."""
        self.value = int(b"".join([chunk async for chunk in chunks]))


class _FixedCounter(Counter):
    """The counter without the bug."""

    def apply(self, command: int, context: ApplyContext) -> int:
        """Add a number; return the sum."""
        self.value += command
        return self.value


@implementer(IStateMachine)
class Total:
    """An application of constant size: counts commands, which are bytes, and adds up their lengths."""

    def __init__(self) -> None:
        self.count = self.length = 0

    def apply(self, command: bytes, context: ApplyContext) -> int:
        """Count a command; return how many there have been."""
        self.count += 1
        self.length += len(command)
        return self.count

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        """Yield both numbers."""
        return iter([json.dumps([self.count, self.length]).encode()])

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        """Read both numbers."""
        self.count, self.length = json.loads(b"".join([chunk async for chunk in chunks]))


def _pages(node: Any) -> Resource:
    root = Resource()
    if isinstance(node.machine, Total):
        root.putChild(b"total", _Page(node, bytes, lambda machine: [machine.count, machine.length]))
    else:
        root.putChild(b"add", _Page(node, int, lambda machine: machine.value))
    return root


counter = Application(Counter, resource=_pages)
fixed_counter = Application(_FixedCounter, resource=_pages)
total = Application(Total, resource=_pages)
