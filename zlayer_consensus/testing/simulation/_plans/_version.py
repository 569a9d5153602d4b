"""One version of a simulated application, and the conversions between its types and those of the clients."""

from __future__ import annotations

from functools import cached_property
from typing import Any

from ...._encoding import raft_types
from ...._encoding.typed import Codec
from ....node import Application, Declaration, IMigrates, as_application, declaration_of, running_types
from ....storage import ApplyContext, IStateMachine


class Version:
    """One version of the application.

    :param later: the version whose classes the clients use, if it is not this one.
    :param is_broken: whether it makes its members unfit.
    """

    def __init__(
        self, application: Application[Any, Any, Any] | type[Any], later: Version | None = None, is_broken: bool = False
    ) -> None:
        self.is_broken = is_broken
        # That work would propose commands that the ledger does not know.
        self.application = as_application(application).replace(while_leader=None)
        self.number = self.application.version
        self.types = self.application.types
        self.later = later

    @cached_property
    def declaration(self) -> Declaration:
        """The version as a node describes it."""
        return declaration_of(self.application, self.application.make_machine())

    def machine_at(self, number: int) -> IStateMachine:
        """Return a new machine whose state has the type for a version of the cluster, as in one that starts there."""
        machine = self.application.make_machine()
        if IMigrates.providedBy(machine):
            IMigrates(machine).on_version(ApplyContext(1, 0, 0, number))
        return machine

    def types_of(self, machine: object) -> raft_types.RaftTypes:
        """Return the types with which a machine of this version applies commands now. They may be those of a copy."""
        return running_types(machine, self.types)

    @property
    def _client_types(self) -> raft_types.RaftTypes:
        return (self.later or self).types

    def client_command(self, command: Any, machine: object) -> Any:
        """Return a command that a machine of this version applies, in the classes that the clients use."""
        types = self.types_of(machine)
        if types is self._client_types:
            return command
        return self._client_types.decode_request(types.encode_request(command))

    def result_codec(self, raw: bytes) -> Codec:
        """Return the codec for the result of an encoded command."""
        return _result_codec(self.types, raw)

    def client_result(self, raw: bytes, result: Any, machine: object = None) -> Any:
        """Return this version's result of an encoded command in the classes that the clients use.

        :param machine: the machine whose ``apply`` has returned it; None if a caller of a node has got it.
        """
        types = self.types_of(machine)
        if types is self._client_types:
            return result
        return _result_codec(self._client_types, raw).decode(_result_codec(types, raw).encode(result))


def _result_codec(types: raft_types.RaftTypes, raw: bytes) -> Codec:
    return types.response_codec(types.decode_request(raw))


def version_needed(old: Version, new: Version, command: Any) -> int:
    """Return the first of two versions that knows a command of the clients, as far as the application says."""
    if old is not new and new.types.request_codec.find_incompatibility(command, old.types.request_codec.shape):
        return new.number

    command_version = new.application.command_version
    try:
        return 1 if command_version is None else command_version(command)
    except Exception:  # the application's way to say that it does not know the command
        return new.number + 1
