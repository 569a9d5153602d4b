"""A state machine built from an initial state and a function, and the check of machines that a store is given."""

from __future__ import annotations

import copy
import functools
import inspect
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from itertools import count
from typing import Any

from zope.interface import alsoProvides, implementer
from zope.interface.exceptions import Invalid
from zope.interface.verify import verifyObject

from .._codec import Codec, codec_for, field_names, is_class_type, is_mutable
from .._plain import shown
from ..errors import ConversionError
from .interfaces import ApplyContext, IStateMachine, IStateMachineFiles, IStateTimers

__all__ = ["FunctionStateMachine", "as_state_machine"]

_PIECE = 256 << 10
_MAGIC = b"zstate\x00\x01"
_LEAVES = (type(None), bool, int, float, str, bytes)
_IMMUTABLE = (*_LEAVES, tuple, frozenset)
_SEQUENCES = (list, tuple, deque)


@implementer(IStateMachine)
class FunctionStateMachine:
    """A state machine that consists of a state and a function, which changes the state in place.

    A snapshot encodes the whole state at once in the reactor thread, which takes 4 to 20 ms per MiB. For a state of
    more than a few MiB, implement :class:`~zlayer_consensus.storage.IStateMachine` instead. A mutable object may appear
    only once in the state: a snapshot would restore it as two objects, which could then diverge.

    :param initial_state: the initial state of every replica; it is copied. Without ``state_type``, it must be an
        instance of an attrs class or a dataclass, or plain (see :func:`~zlayer_consensus.declare_raft_types`).
    :param apply: ``apply(state, command)`` or ``apply(state, command, context)`` with an
        :class:`~zlayer_consensus.storage.ApplyContext`; changes ``state`` in place and returns the command's result.
        It must be deterministic: the same state and command must have the same effect on every replica (H-80).
    :param state_type: the state's type for conversion, for example ``dict[str, Job]``.
    :param exceptions_are_results: set this only if ``apply`` changes nothing when it raises. An exception then becomes
        a :class:`~zlayer_consensus.errors.DomainError`, with its type as reason and its text as message. By default,
        an exception stops the node.
    :param next_timer: ``next_timer(state)`` returns the cluster time of the earliest timer in ms, or None. With it, the
        machine provides :class:`~zlayer_consensus.storage.IStateTimers`, which has the rules.
    :param on_timer: ``on_timer(state, context)`` executes the timers that are due. Give both functions, or neither.
    :raises TypeError: if an argument is unsuitable.
    :raises ConversionError: if the initial state does not match its type.
    """

    def __init__(
        self,
        initial_state: Any,
        apply: Callable[..., Any],
        *,
        state_type: Any = None,
        exceptions_are_results: bool = False,
        next_timer: Callable[[Any], int | None] | None = None,
        on_timer: Callable[[Any, ApplyContext], object] | None = None,
    ) -> None:
        if isinstance(initial_state, type):
            raise TypeError(f"the initial state is the class {initial_state.__qualname__}; give an instance")
        if isinstance(initial_state, _IMMUTABLE):
            raise TypeError(
                f"apply changes the state in place, and {type(initial_state).__qualname__} cannot be changed: "
                "wrap it in a dict, a list or a class"
            )
        self._takes_context = _takes_context(apply)
        self._function = apply
        self.exceptions_are_results = exceptions_are_results
        self._arguments = (copy.deepcopy(initial_state), apply)
        self._named = {"state_type": state_type, "exceptions_are_results": exceptions_are_results}
        if next_timer is not None or on_timer is not None:
            self._add_timers(next_timer, on_timer)
        self._codec = _state_codec(initial_state, state_type)
        self.state_shape = self._codec.shape
        """The description of the state's type, as plain data."""
        self._codec.encode(initial_state)
        _check_unshared(initial_state)
        self.state: Any = copy.deepcopy(initial_state)
        """The current state. Read it only; restoring a snapshot replaces the object."""

    def _add_timers(self, next_timer: Any, on_timer: Any) -> None:
        _check_timer_function("next_timer", next_timer, "state")
        _check_timer_function("on_timer", on_timer, "state", "context")
        self._named |= {"next_timer": next_timer, "on_timer": on_timer}
        self.next_timer: Callable[[], int | None] = lambda: next_timer(self.state)
        self.on_timer: Callable[[ApplyContext], Any] = lambda context: on_timer(self.state, context)
        alsoProvides(self, IStateTimers)

    def apply(self, command: Any, context: ApplyContext) -> Any:
        """See :meth:`IStateMachine.apply`."""
        if self._takes_context:
            return self._function(self.state, command, context)
        return self._function(self.state, command)

    def fresh(self) -> FunctionStateMachine:
        """Return a new machine in the initial state."""
        return FunctionStateMachine(*self._arguments, **self._named)

    def snapshot(self) -> Iterator[bytes]:
        """See :meth:`IStateMachine.snapshot`. The state is encoded before the method returns."""
        data = _MAGIC + self._codec.encode(self.state)
        _check_unshared(self.state)
        return (data[at : at + _PIECE] for at in range(0, len(data), _PIECE))

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        """See :meth:`IStateMachine.restore`. The state is decoded at once, after the last chunk."""
        data = bytearray()
        async for chunk in chunks:
            data += chunk
        if not data.startswith(_MAGIC):
            raise ConversionError("state", "snapshot of a state", "it was written by another kind of state machine")
        self.state = self._codec.decode(bytes(data[len(_MAGIC) :]))


def _state_codec(initial_state: Any, state_type: Any) -> Codec:
    if state_type is None and is_class_type(type(initial_state)):
        state_type = type(initial_state)
    return codec_for(Any if state_type is None else state_type, "state", tagged=False, keep_order=True)


def _check_unshared(state: Any) -> None:
    """Refuse a state that contains the same mutable object in two places.

    A snapshot would restore two objects. A command that changes one of them would then have another effect on nodes
    that have loaded the snapshot than on the others.

    :raises ConversionError: naming both places.
    """
    seen: set[int] = set()
    pending = [state]
    while pending:
        value = pending.pop()
        if _can_change(type(value)):
            if id(value) in seen:
                first, second, *_ = _places(state, value, "state")
                problem = f"{second} is the same object as {first}, and would come back as another one: keep it in one "
                raise ConversionError("state", "state", problem + "of these places, and its key in the other")
            seen.add(id(value))
        pending += [item for item in _contents(value) if type(item) not in _LEAVES]


def _is_changeable(kind: Any) -> bool:
    return kind in (dict, list, set, deque, Counter) or (is_class_type(kind) and is_mutable(kind))


_can_change: Callable[[Any], bool] = functools.cache(_is_changeable)


def _contents(value: Any) -> Iterable[Any]:
    """Return the items of a value that can be mutable: not the keys of dicts, nor the members of sets."""
    kind = type(value)
    if kind is dict:
        return value.values()  # type: ignore[no-any-return]
    if kind in _SEQUENCES:
        return value  # type: ignore[no-any-return]
    return [getattr(value, name) for name in field_names(kind)] if is_class_type(kind) else ()


def _places(value: Any, wanted: Any, path: str) -> Iterator[str]:
    """Find all places of the object ``wanted`` in ``value``, whose own place is ``path``."""
    if value is wanted:
        yield path
        return
    kind = type(value)
    keys: Iterable[Any] = value if kind is dict else field_names(kind) if is_class_type(kind) else count()
    for key, item in zip(keys, _contents(value), strict=False):
        yield from _places(item, wanted, path + (f".{key}" if is_class_type(kind) else f"[{shown(key)}]"))


def _takes_context(apply: Any) -> bool:
    if not callable(apply):
        raise TypeError(f"apply is a {type(apply).__qualname__}, not a function")
    if inspect.iscoroutinefunction(apply):
        raise TypeError("apply must not be a coroutine function: it runs to its end, without I/O")
    try:
        signature = inspect.signature(apply)
    except ValueError:  # some builtins have none
        return False
    for number in (3, 2):
        try:
            signature.bind(*(None,) * number)
        except TypeError:
            continue
        return number == 3
    raise TypeError(f"apply{signature} must take (state, command) or (state, command, context)")


def _check_timer_function(name: str, function: Any, *parameters: str) -> None:
    """Refuse a function that would fail only when the first timer is due, and then stop every node."""
    wanted = f"timers need a function {name}({', '.join(parameters)})"
    if inspect.iscoroutinefunction(function):
        raise TypeError(f"{wanted}, not a coroutine function: it runs to its end, without I/O")
    try:
        inspect.signature(function).bind(*parameters)
    except ValueError:  # some builtins have no signature
        return
    except TypeError as error:
        raise TypeError(f"{wanted}: {error}") from None


def as_state_machine(
    machine: Any = None,
    apply: Any = None,
    *,
    initial_state: Any = None,
    state_type: Any = None,
    exceptions_are_results: bool = False,
    next_timer: Any = None,
    on_timer: Any = None,
) -> IStateMachine:
    """Return the state machine that the arguments of a store describe.

    :param machine: an object that provides :class:`IStateMachine`, or the initial state.
    :param apply: the function to use with an initial state.
    :raises TypeError: if the arguments are incomplete, contradictory or unsuitable.
    """
    if initial_state is not None:
        if machine is not None:
            raise TypeError("give a state machine, or an initial state and apply, but not both")
        machine = initial_state
        if apply is None:
            raise TypeError("an initial state needs an apply function")
    if apply is not None:
        if IStateMachine.providedBy(machine):
            raise TypeError(f"{type(machine).__qualname__} is a state machine; it has an apply already")
        return FunctionStateMachine(
            machine,
            apply,
            state_type=state_type,
            exceptions_are_results=exceptions_are_results,
            next_timer=next_timer,
            on_timer=on_timer,
        )
    if next_timer is not None or on_timer is not None:
        raise TypeError("next_timer and on_timer belong to an initial state; a class implements IStateTimers instead")
    if state_type is not None or exceptions_are_results:
        raise TypeError("state_type and exceptions_are_results belong to an initial state and an apply function")
    return _verified(machine)


def _verified(machine: Any) -> IStateMachine:
    if isinstance(machine, type):
        raise TypeError(f"give an instance of {machine.__qualname__}, not the class")
    if not IStateMachine.providedBy(machine):
        raise TypeError(
            f"{type(machine).__qualname__} does not provide IStateMachine: put @implementer(IStateMachine) on its "
            "class, or give an initial state and an apply function"
        )
    contract = IStateMachineFiles if IStateMachineFiles.providedBy(machine) else IStateMachine
    try:
        verifyObject(contract, machine)
    except Invalid as error:
        raise TypeError(f"{type(machine).__qualname__} does not keep {contract.__name__}: {error}") from error
    if IStateTimers.providedBy(machine):
        _check_timer_function("next_timer", getattr(machine, "next_timer", None))
        _check_timer_function("on_timer", getattr(machine, "on_timer", None), "context")
    elif hasattr(machine, "next_timer") and hasattr(machine, "on_timer"):
        raise TypeError(f"timers of {type(machine).__qualname__} would never fire: add IStateTimers to @implementer")
    verified: IStateMachine = machine
    return verified
