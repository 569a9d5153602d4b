"""Checks that this node can be reached at its advertised address."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from twisted.internet.defer import Deferred

from ..._util.backoff import backoff
from ...errors import MembershipRefused
from .._base._context import NodeContext, Part
from ._address_book import AddressBook

_RETRY_FROM = 1.0
_RETRY_TO = 60.0


async def until_right(
    sleep: Callable[[float], Deferred[None]], check: Callable[[], Awaitable[str]], report: Callable[[str], object]
) -> None:
    """Repeat a check, at growing intervals, until it finds no problem.

    :param check: returns the problem, or an empty string if there is none.
    :param report: called with each new problem, and with an empty string when the last one is over.
    """
    reported = ""
    for delay in backoff(_RETRY_FROM, _RETRY_TO):
        await sleep(delay)
        problem = await check()
        if problem != reported:
            report(problem)
        if not problem:
            return
        reported = problem


class SelfCheck(Part):
    """Calls this node at its own advertised address, and logs a warning if that fails.

    It is only a warning, because some networks do not let a machine call its own public address.
    """

    def __init__(self, node: NodeContext, book: AddressBook) -> None:
        super().__init__(node)
        self._book = book

    def start(self) -> None:
        """Start the check a little later, because an embedding application may listen only after the start."""
        _ = self._lifecycle.background(self._check_until_right, "checking its address")

    async def _check_until_right(self) -> None:
        await until_right(self._lifecycle.sleep, self._check, self._report)

    async def _check(self) -> str:
        try:
            await self._book.verify(self._me.node_id, self._me.address, self._me.identity.incarnation, self._me.name)
        except MembershipRefused as error:
            return error.detail
        return ""

    def _report(self, problem: str) -> None:
        if problem:
            self._log.warn(
                "node {node} cannot reach itself at {address}, its advertised address: {problem}. "
                "Compare the address with the node's listener: port, interface, and IPv4 or IPv6. If the other members "
                "reach the node there, all is well",
                node=self._me.node_id,
                address=self._me.address,
                problem=problem,
            )
        else:
            self._log.info(
                "node {node} reaches itself at {address} now", node=self._me.node_id, address=self._me.address
            )
