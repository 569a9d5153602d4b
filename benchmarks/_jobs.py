"""Jobs that run inside a node, as in a program that embeds one."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any

from twisted.internet.defer import Deferred, gatherResults

__all__ = ["pages", "repeat"]


async def repeat(call: Callable[[int], Awaitable[object]], count: int, callers: int = 1) -> None:
    """Make ``count`` calls, of which ``callers`` are in progress at a time. Each gets its number."""
    numbers = iter(range(count))

    async def caller() -> None:
        for number in numbers:
            await call(number)

    await gatherResults([Deferred.fromCoroutine(caller()) for _ in range(callers)], consumeErrors=True)


def pages(*jobs: Callable[..., Awaitable[object]]) -> Callable[[Any], Any]:
    """Return the ``resource`` of an application: a POST of arguments to a job's name runs it with the node."""
    by_name = {job.__name__: job for job in jobs}

    def resource(node: Any) -> Any:
        from klein import Klein  # which installs a reactor

        app = Klein()

        @app.route("/<name>", methods=["POST"])
        async def run(request: Any, name: str) -> str:
            return json.dumps(await by_name[name](node, *json.load(request.content)))

        return app.resource()

    return resource
