"""``Application``, the description of what a cluster replicates."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Generic, TypeAlias, overload

from typing_extensions import TypeForm

from .._encoding.raft_types import RaftTypes, Request, Response, State, declare_raft_types
from .._util.addresses import name_rule
from ..storage import ApplyContext, FunctionStateMachine, IStateMachine, verify_machine

if TYPE_CHECKING:
    from twisted.web.resource import IResource

    from . import ConsensusNode, Leadership

    _LeaderWork: TypeAlias = Callable[
        [ConsensusNode[Request, Response, State], Leadership[Request, Response]], Awaitable[object]
    ]

__all__ = ["Application"]

_PARAMETERS = {
    "query": ("state", "query"),
    "check_command": ("state", "command", "quota_bytes"),
    "check_client": ("name", "command"),
    "frees_space": ("command",),
    "setup": ("host",),
}


def check_function(name: str, function: Any, *parameters: str) -> None:
    """Refuse a function that would fail only when it is first called, or whose body would never run.

    :raises TypeError: if it does not take these parameters, or is a coroutine function or a generator function.
    """
    wanted = f"{name} must be a function of ({', '.join(parameters)})"
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        raise TypeError(f"{wanted}, and not a coroutine function or a generator function")
    try:
        inspect.signature(function).bind(*parameters)
    except TypeError:
        raise TypeError(f"{wanted}, not {function!r}") from None
    except ValueError:  # a built-in function may have no signature
        pass


class Application(Generic[Request, Response, State]):
    """What a cluster replicates: a state machine, with its types, its web resource and its background work.

    An application holds no state. Each node creates its own from it, so one ``Application`` serves any number of nodes.
    Pass it to :func:`~zlayer_consensus.run` or :func:`~zlayer_consensus.node_service`, or name it as ``application``
    in a node's configuration file.

    :param state: the initial state that ``apply`` changes. Without ``apply``: a class that implements
        :class:`~zlayer_consensus.storage.IStateMachine`, or a function without arguments that returns a new instance.
    :param apply: ``apply(state, command)`` or ``apply(state, command, context)``, with an
        :class:`~zlayer_consensus.storage.ApplyContext`.
    :param name: the name that operators see: 1 to 80 letters, digits and ``. _ -``. The log records it, so it cannot
        change later.
    :param types: the types of commands and results, from :func:`~zlayer_consensus.declare_raft_types`; by default plain
        values.
    :param query: ``query(state, query)`` returns the result of a :class:`~zlayer_consensus.Query`, and must not change
        the state. If the state is a class, the function gets the instance, and may return a Deferred, which is
        cancelled at the caller's timeout.
    :param check_command: ``check_command(state, command, quota_bytes)`` is called at the leader, before it appends a
        command to the log. To refuse the command, it raises ``QuotaExceeded`` or a ``DomainError``, which the caller
        gets as ``CommandRefused``. Otherwise it must return None. Unlike ``apply``, it may depend on the settings of
        its node, such as ``quota_bytes``. The state does not include commands in progress, so limits are approximate.
    :param check_client: ``check_client(client, command)`` is called with a client's name and its command, at the node
        that receives it. To keep the command from being proposed, it raises a ``DomainError``, which the client gets
        as ``CommandRefused``. Otherwise it must return None.
    :param frees_space: ``frees_space(command)`` returns whether a client's command makes the state smaller. Such a
        command of up to 16 KiB is accepted even while disks are full.
    :param state_type: the initial state's type for conversion, for example ``dict[str, Job]``.
    :param exceptions_are_results: set this only if ``apply`` changes nothing when it raises. An exception is then
        returned to the proposer, and does not stop the node. See :doc:`/applications`.
    :param next_timer: ``next_timer(state)`` returns the cluster time in ms at which ``on_timer`` is to be called, or
        None. A class implements :class:`~zlayer_consensus.storage.IStateTimers` instead. See :doc:`/reacting`.
    :param on_timer: ``on_timer(state, context)`` executes the timers that are due.
    :param version: the version of the application, starting at 1. Increase it whenever you change the declared types or
        what ``apply`` does. See :doc:`/upgrades`.
    :param command_version: ``command_version(command)`` returns the first version that knows a command, or raises an
        exception if this one does not. A command is refused until the cluster works at that version. Only needed for
        what the declared types do not show. It is called for every command, so it should take microseconds.
    :param setup: ``setup(host)`` is called once for each node that runs as a service, before it starts. It can add
        routes, status fields and metrics to the :class:`~zlayer_consensus.Host`; see :doc:`/extending`.
    :param resource: a function that is called with the node, and returns the web resource to serve under ``/app``. If
        the resource raises a :class:`~zlayer_consensus.ConsensusError`, the client gets the same response as from the
        node's own interface.
    :param main: the program's own work: a coroutine function that is called with the node, once the node is ready for
        the first time. Before the node stops, it is cancelled, and has five seconds to end. If it raises an
        exception, the node stops, too.
    :param while_leader: a coroutine function ``work(node, leadership)`` that runs only while the node leads; see
        :meth:`ConsensusNode.while_leader <zlayer_consensus.node.ConsensusNode.while_leader>`.
    :raises TypeError: if an argument has the wrong type.
    :raises ValueError: if the version is not positive, or the name is invalid.
    """

    @overload
    def __init__(
        self,
        state: State,
        apply: Callable[[State, Request], Response] | Callable[[State, Request, ApplyContext], Response],
        *,
        name: str = "app",
        types: RaftTypes[Request, Response] | None = None,
        query: Callable[[State, Any], object] | None = None,
        check_command: Callable[[State, Request, int], None] | None = None,
        check_client: Callable[[str, Request], None] | None = None,
        frees_space: Callable[[Request], bool] | None = None,
        state_type: TypeForm[State] | None = None,
        exceptions_are_results: bool = False,
        next_timer: Callable[[State], int | None] | None = None,
        on_timer: Callable[[State, ApplyContext], object] | None = None,
        version: int = 1,
        command_version: Callable[[Request], int] | None = None,
        setup: Callable[[Any], None] | None = None,
        resource: Callable[[ConsensusNode[Request, Response, State]], IResource] | None = None,
        main: Callable[[ConsensusNode[Request, Response, State]], object] | None = None,
        while_leader: _LeaderWork[Request, Response, State] | None = None,
    ) -> None: ...

    @overload
    def __init__(
        self,
        state: Callable[[], State],
        *,
        name: str = "app",
        types: RaftTypes[Request, Response] | None = None,
        query: Callable[[State, Any], object] | None = None,
        check_command: Callable[[State, Request, int], None] | None = None,
        check_client: Callable[[str, Request], None] | None = None,
        frees_space: Callable[[Request], bool] | None = None,
        version: int = 1,
        command_version: Callable[[Request], int] | None = None,
        setup: Callable[[Any], None] | None = None,
        resource: Callable[[ConsensusNode[Request, Response, State]], IResource] | None = None,
        main: Callable[[ConsensusNode[Request, Response, State]], object] | None = None,
        while_leader: _LeaderWork[Request, Response, State] | None = None,
    ) -> None: ...

    def __init__(
        self,
        state: Any,
        apply: Callable[..., Response] | None = None,
        *,
        name: str = "app",
        types: RaftTypes[Request, Response] | None = None,
        query: Callable[[State, Any], object] | None = None,
        check_command: Callable[[State, Request, int], None] | None = None,
        check_client: Callable[[str, Request], None] | None = None,
        frees_space: Callable[[Request], bool] | None = None,
        state_type: TypeForm[State] | None = None,
        exceptions_are_results: bool = False,
        next_timer: Callable[[State], int | None] | None = None,
        on_timer: Callable[[State, ApplyContext], object] | None = None,
        version: int = 1,
        command_version: Callable[[Request], int] | None = None,
        setup: Callable[[Any], None] | None = None,
        resource: Callable[[ConsensusNode[Request, Response, State]], IResource] | None = None,
        main: Callable[[ConsensusNode[Request, Response, State]], object] | None = None,
        while_leader: _LeaderWork[Request, Response, State] | None = None,
    ) -> None:
        if types is not None and not isinstance(types, RaftTypes):
            raise TypeError(f"types must be a RaftTypes, from declare_raft_types, not {types!r}")
        if rule := name_rule(name):
            raise ValueError(f"name {rule}, not {name!r}")
        if type(version) is not int or not 0 < version < 1 << 31:
            raise ValueError(f"version must be an integer from 1 to 2^31 - 1, not {version!r}")
        if command_version is not None and not callable(command_version):
            raise TypeError(f"command_version must be a function of a command, not {command_version!r}")
        for what, function in (("resource", resource), ("main", main), ("while_leader", while_leader)):
            if function is not None and not callable(function):
                raise TypeError(f"{what} must be a function of the node, not {function!r}")
        functions: dict[str, object] = {
            "query": query,
            "check_command": check_command,
            "check_client": check_client,
            "frees_space": frees_space,
            "setup": setup,
        }
        for what, parameters in _PARAMETERS.items():
            if functions[what] is not None:
                check_function(what, functions[what], *parameters)
        if query is None and types is not None and types.client_queries is not None:
            raise TypeError("the types have client_queries, so the application needs a query function")
        for what in ("check_client", "frees_space"):
            if functions[what] is not None and (types is None or types.client_commands is None):
                raise TypeError(f"{what} would never be called, because the types have no client_commands")
        if IStateMachine.providedBy(state):
            raise TypeError(f"each node needs a state machine of its own: pass the class {type(state).__qualname__}")
        self._make: Callable[[], object]
        if apply is not None:
            first = FunctionStateMachine(
                state,
                apply,
                state_type=state_type,
                exceptions_are_results=exceptions_are_results,
                next_timer=next_timer,
                on_timer=on_timer,
            )
            self._make = first.fresh
        elif not callable(state):
            raise TypeError("an initial state needs an apply function")
        elif state_type is not None or exceptions_are_results:
            raise TypeError("state_type and exceptions_are_results belong to an initial state and an apply function")
        elif next_timer is not None or on_timer is not None:
            raise TypeError("next_timer and on_timer belong to an initial state; a class implements IStateTimers")
        else:
            self._make = state
        self.types: RaftTypes[Request, Response] = types or declare_raft_types()
        self.query = query
        self.check_command = check_command
        self.check_client = check_client
        self.frees_space = frees_space
        self.name = name
        self.version = version
        self.command_version = command_version
        self.setup = setup
        self.resource = resource
        self.main = main
        self.while_leader = while_leader

    def replace(self, **changes: Any) -> Application[Request, Response, State]:
        """Return an application like this one, except for some arguments: ``kv.APPLICATION.replace(main=main)``.

        A function replaces the former one, which the new one may call: ``kv.APPLICATION.setup(host)``.

        :raises TypeError, ValueError: as the constructor does, and for the arguments that belong to an initial state,
            such as ``apply`` and the timers.
        """
        arguments = {name: value for name, value in vars(self).items() if not name.startswith("_")}
        if unknown := sorted(changes.keys() - {"state", *arguments}):
            raise TypeError(f"replace cannot change {', '.join(unknown)}; create a new application instead")
        return Application(**{"state": self._make, **arguments, **changes})

    def make_machine(self) -> IStateMachine:
        """Return a new state machine in the initial state.

        :raises TypeError: if it is no ``IStateMachine``, or does not implement exactly the interfaces that it declares.
        """
        return verify_machine(self._make()).machine
