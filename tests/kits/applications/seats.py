"""Releases of a service that holds seats. The careless ones change a constant without checking the version."""

from __future__ import annotations

from functools import partial
from typing import Any

from klein import Klein

from tests.kits.applications.functions import function_application
from zlayer_consensus import Application, ApplyContext, ConsensusNode


def hold(hold_ms: int, seats: dict[str, list[str | int]], command: list[str], context: ApplyContext) -> str:
    """Give a seat to a person, unless another one still holds it; return who holds it."""
    seat, person = command
    if seat not in seats or int(seats[seat][1]) + hold_ms <= context.elapsed_ms:
        seats[seat] = [person, context.elapsed_ms]
    return str(seats[seat][0])


def _pages(node: ConsensusNode) -> Any:
    app = Klein()

    @app.route("/<seat>/<person>", methods=["POST"])
    def take(_request: Any, seat: str, person: str) -> Any:
        return node.propose([seat, person])

    @app.route("/<seat>", methods=["GET"])
    def holder(_request: Any, seat: str) -> Any:
        return node.read_state(lambda seats: seats[seat][0])

    return app.resource()


def _release(hold_ms: int, version: int = 1) -> Application:
    return function_application({}, partial(hold, hold_ms), version=version, resource=_pages)


first = _release(3_600_000)
careless = _release(0)
careless_2 = _release(0, version=2)
