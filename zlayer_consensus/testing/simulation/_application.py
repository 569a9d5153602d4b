"""The application that a simulation replicates."""

from __future__ import annotations

import copy
from collections.abc import Callable
from random import Random
from typing import Any

from twisted.internet.defer import Deferred

from ...node import ConsensusNode
from ...storage import IFileSystem, IStateMachine, IStateMachineFiles
from ...types import RaftTypes, declare_raft_types
from .._disk import Disk, inline_disk
from . import _store
from ._actions import Action, Propose, Query

__all__ = ["Application", "values_on_disk"]

_READS = 0.3


class Application:
    """A state machine under test, and its clients.

    The simulator checks for every application that

    - all replicas compute the same result for the same entry, also after they were restored from a snapshot;
    - no command is applied twice, after the client was told that it failed, or without having been proposed;
    - no acknowledged command is lost;
    - every result and every read equals that of a single machine that applies the same commands in the same order,
      and this order respects real time.

    :param machine: makes the state machine of a new process, in its initial state. None: the key-value store, with
        clients of its own; no other argument is needed then.
    :param files_machine: replaces ``machine`` for a state machine with files of its own: ``files_machine(disk)`` is
        given a :class:`~zlayer_consensus.testing.Disk`, and must use it for all access to the files.
        Without ``commands``, the machine has to understand the commands of the simulator's key-value store.
    :param next_release: makes the state machine of the next release, and is called like ``machine`` or
        ``files_machine``. In some runs, the nodes are upgraded to it and back, and clients may propose the commands of
        both. The first release has version 1, the next version 2.
    :param command_version: as for :class:`zlayer_consensus.Application`, for both releases.
    :param commands: ``commands(random, client)`` returns the next request of client number ``client``: a command, a
        :class:`Propose` or a :class:`Query`. All randomness must come from ``random``. Make all commands different:
        the simulator can then tell a command that is applied twice from two equal commands.
    :param types: the application's types, as for a node.
    :param read: ``read(machine)`` returns the state, or a part of it. Clients call it through ``read_state``, between
        their commands. The result is copied (``copy.deepcopy``) and compared by value (``==``). A
        :class:`~zlayer_consensus.errors.DomainError` is an answer, too. None: clients read only if ``commands``
        returns a :class:`Query`.
    :param model: checks the history of the actions that have records; see
        :mod:`zlayer_consensus.testing.linearizability`. None: no history is kept.
    :param attach: called with each new state machine and its node, for a machine that needs its node. Machines that
        the simulator makes to compare results have no node.
    """

    def __init__(
        self,
        machine: Callable[[], IStateMachine] | None = None,
        *,
        files_machine: Callable[[Disk], IStateMachineFiles] | None = None,
        next_release: Callable[..., IStateMachine] | None = None,
        command_version: Callable[[Any], int] | None = None,
        commands: Callable[[Random, int], Any] | None = None,
        types: RaftTypes | None = None,
        read: Callable[[Any], Any] | None = None,
        model: Any = None,
        attach: Callable[[Any, ConsensusNode], object] | None = None,
    ) -> None:
        self._actions: Callable[..., Callable[[Random, int], Action]] = lambda *_, **__: self._next
        if machine is not None and files_machine is not None:
            raise TypeError("machine and files_machine exclude each other")
        if machine is None and (files_machine is None or commands is None):
            # The key-value store has clients of its own, also with its values on disk.
            if files_machine is None:
                machine, next_release = _store.AppendingStore, _store.AppendingStore
            command_version = _store.command_version
            types, read, model = _store.TYPES, _store.read, _store.model()
            self._actions = _store.actions
        elif commands is None:
            raise TypeError("commands: needed for a machine of your own")
        self.types = types or declare_raft_types()
        self._machine = machine
        self._files_machine = files_machine
        self._next_release = next_release
        self.command_version = command_version
        self.version_of = command_version or (lambda _: 1)
        self.read = None if read is None else _copied(read)
        self.model = model
        self._commands = commands
        self._attach = attach

    @property
    def has_next_release(self) -> bool:
        """Whether nodes can be upgraded."""
        return self._next_release is not None

    def make(self, disk: Callable[[], Disk], *, upgraded: bool = False) -> IStateMachine:
        """Return the state machine of a new process.

        :param disk: makes the disk for its files, if it has any.
        :param upgraded: whether the process runs the next release.
        """
        machine: Any = (upgraded and self._next_release) or self._files_machine or self._machine
        assert machine is not None
        made: IStateMachine = machine(disk()) if self._files_machine is not None else machine()
        return made

    def replica(self, file_system: IFileSystem, directory: str) -> IStateMachine:
        """Return a machine outside the cluster, ready for use, to compare the replicas with.

        :param file_system: where it has its files, if it has any.
        :param directory: the directory of these files.
        """
        machine: Any = self.make(lambda: inline_disk(file_system, directory), upgraded=True)
        if IStateMachineFiles.providedBy(machine):
            opened: Deferred[None] = machine.open()
            assert opened.called, "a machine with files must work at once, if its executor does"
        replica: IStateMachine = machine
        return replica

    def attach(self, machine: Any, node: ConsensusNode) -> None:
        """Introduce a machine to its node."""
        if self._attach is not None:
            self._attach(machine, node)

    def actions(self, keys: int, value_bytes: int = 0, *, upgraded: bool = False) -> Callable[[Random, int], Action]:
        """Return a function that returns the next action of a client.

        :param keys: how many keys the clients of the key-value store use.
        :param value_bytes: the least size of the values that they write.
        :param upgraded: whether they use the commands of the next release, too.
        """
        return self._actions(keys, value_bytes, upgraded=upgraded)

    def _next(self, random: Random, client: int) -> Action:
        assert self._commands is not None
        if self.read is not None and random.random() < _READS:
            return Query(self.read)
        command = self._commands(random, client)
        return command if isinstance(command, Propose | Query) else Propose(command)


def values_on_disk() -> Application:
    """Return the default application with its values on disk."""
    return Application(files_machine=_store.on_disk, next_release=_store.on_disk)


def _copied(read: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return a function that returns copies of the results of ``read``."""

    def copied(machine: Any) -> Any:
        found = read(machine)
        return found.addCallback(copy.deepcopy) if isinstance(found, Deferred) else copy.deepcopy(found)

    return copied
