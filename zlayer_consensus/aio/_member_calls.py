"""The calls for members that every node and every client has, for asyncio programs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar

from .._calls.members import MemberCalls as _Declared
from .._util.functions import named_like

_P = ParamSpec("_P")
_T = TypeVar("_T")


def _like(
    declared: Callable[Concatenate[Any, _P], Awaitable[_T]],
) -> Callable[Concatenate[Any, _P], Coroutine[Any, Any, _T]]:
    """Return a method with the parameters of a declared one. That only passes them on to ``_administer``."""

    async def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return await declared(self, *args, **kwargs)

    return named_like(declared, method)


class MemberCalls:
    """The base of :class:`Node` and of the clients of a cluster.

    A function with a parameter of this type takes any of them. The methods are those of
    :class:`zlayer_consensus.MemberCalls`.
    """

    members = _like(_Declared.members)
    add_member = _like(_Declared.add_member)
    promote_member = _like(_Declared.promote_member)
    move_member = _like(_Declared.move_member)
    replace_member = _like(_Declared.replace_member)
    remove_member = _like(_Declared.remove_member)
    transfer_leadership = _like(_Declared.transfer_leadership)
    wait_for_leader = _like(_Declared.wait_for_leader)
    snapshot = _like(_Declared.snapshot)

    async def _administer(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Execute one of the methods above."""
        raise NotImplementedError
