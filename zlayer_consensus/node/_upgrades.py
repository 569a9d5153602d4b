"""Rolling upgrades: a node runs only with a compatible version, and proposes only commands that all members know."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from .._config.consensus import DEFAULT_QUOTA, ConsensusConfig
from .._encoding import cbor
from .._encoding.shapes import Change, changes
from .._util.addresses import name_rule
from ..errors import ClusterTooOld, CommandTooNew, ConfigError, NotLeader, TypesChanged, WrongApplication
from ..raft import TOOLKIT_LEVEL, FeatureLevels, Membership
from ..storage import VerifiedMachine
from ._application import Application
from ._replies import describe

_APSW_LEVEL = 3
"""Version 0.1.0 worked at a lower toolkit level. Version 0.2.0 had ``migrations`` in the schema of every class."""
_MAX_SCHEMA_BYTES = 64 << 10
"""The limit for the encoded types of an application. Each configuration entry and each snapshot has a copy."""


class ApplicationVersion:
    """The application that this node runs: its name, its version and its declared types.

    For a machine that evaluates commands at the leader, any member can apply any entry. Its types are then no concern
    of the cluster, and its version stays at 1.

    :param application: has the name, the version and the types.
    :param machine: its state machine.
    :raises ValueError: if the description of the types is too large.
    """

    def __init__(self, application: Application, machine: VerifiedMachine) -> None:
        self.name = application.name
        self.version = application.version
        self.levels = FeatureLevels(TOOLKIT_LEVEL, self.version)
        types, plain = application.types, machine.plain
        shapes: dict[str, Any] = {
            "name": self.name,
            "request": types.request_codec.shape,
            "response": types.response_shape,
            "state": None if plain is None else plain.state_shape,
            "timers": machine.timers is not None,
        }
        if machine.evaluating is not None:  # the other keys let an earlier release refuse the cluster
            shapes |= {"request": [["raw"]], "timers": True, "evaluated": machine.evaluating.state_kind}
        self.schema = cbor.dumps(shapes, canonical=True)
        """The name, and the shapes of the declared types, as the log records them."""
        if len(self.schema) > _MAX_SCHEMA_BYTES:
            raise ValueError(f"describing the types takes {len(self.schema)} bytes, more than {_MAX_SCHEMA_BYTES}")
        self.initial_state = b"" if plain is None else plain.encode_initial_state()
        """Empty if the state is not declared."""
        self._command_version = application.command_version
        self._checks_commands = application.check_command is not None
        self._misfit = types.request_codec.find_incompatibility

    def check_config(self, config: ConsensusConfig) -> None:
        """Check that the initial state fits into a log entry, and that a quota would be enforced.

        :raises ConfigError: if not.
        """
        if config.quota_bytes != DEFAULT_QUOTA and not self._checks_commands:
            rule = f"would have no effect, because the application {self.name} has no check_command"
            raise ConfigError("quota_bytes", config.quota_bytes, rule)
        if len(self.initial_state) > config.max_proposal_bytes:
            rule = f"must have room for the initial state of {len(self.initial_state)} bytes; load data by commands"
            raise ConfigError("max_proposal_bytes", config.max_proposal_bytes, rule)

    def check_name(self, recorded: Membership) -> None:
        """Check that a cluster runs this application. All of a cluster's configurations have the same name.

        :raises WrongApplication: if it runs another one.
        :raises ClusterTooOld: if its commands were applied by a release that this one cannot continue.
        """
        if (name := application_of(recorded)) not in (self.name, ""):
            raise WrongApplication(name, self.name)
        shapes = shapes_in(recorded.schema) if name else {}
        is_before_apsw = recorded.levels.toolkit < _APSW_LEVEL and "evaluated" in shapes_in(self.schema)
        if "migrations" in shapes or (name and is_before_apsw):
            raise ClusterTooOld("its log has the calls of a class or a database without their changes")

    def check_cluster(self, recorded: Membership) -> None:
        """Check that this release can take part in a cluster with a committed configuration.

        :raises WrongApplication: if the cluster runs another application.
        :raises VersionTooOld: if the cluster works at a later version.
        :raises TypesChanged: if the types differ without a new version, or in a way that no version allows.
        """
        self.check_name(recorded)
        self.levels.check(recorded.levels)
        if recorded.schema in (self.schema, b""):
            return
        version, old = recorded.levels.application, shapes_in(recorded.schema)
        found = _changes(old, shapes_in(self.schema))
        new_version = f"Give the application a new version: Application(..., version={version + 1})"
        if incompatible := [each.sentence for each in found if not each.compatible]:
            remedy = "No version may do that: restore the old declaration, and add a field or a class instead"
            raise TypesChanged(version, _listed(incompatible), remedy)
        if found and version == self.version:
            raise TypesChanged(version, _listed([each.sentence for each in found]), new_version)

    def check_command(self, command: Any, recorded: Membership) -> None:
        """Check a command before it is proposed to a cluster with a committed configuration.

        :raises CommandTooNew: if this node does not know it, or some member may not.
        :raises NotLeader: if that cannot be determined, because the node has not received any configuration yet.
        """
        version = recorded.levels.application
        if version < self.version:
            if not recorded.members:
                raise NotLeader()
            if recorded.schema and (part := self._misfit(command, shapes_in(recorded.schema)["request"])):
                raise CommandTooNew(f"version {version} of the application, at which it works, does not know {part}")
        if self._command_version is None:
            return
        try:
            needed = self._command_version(command)
            if not isinstance(needed, int):
                raise TypeError(f"command_version has returned {needed!r}")
        except Exception as error:  # whatever the application raises
            raise CommandTooNew(f"version {self.version} does not know it: {describe(error)}") from error
        if needed > version:
            raise CommandTooNew(f"it needs version {needed} of the application, and the cluster works at {version}")


@lru_cache(maxsize=8)
def shapes_in(schema: bytes) -> dict[str, Any]:
    """Decode a schema: ``name``, the shapes of ``request``, ``response`` and ``state``, and the flag ``timers``.

    If the leader evaluates the commands, ``evaluated`` has the kind of the state.
    """
    shapes: dict[str, Any] = cbor.loads(schema, max_items=cbor.MANY_ITEMS)
    return shapes


def application_of(recorded: Membership) -> str:
    """Return the name of the application in a configuration; empty if it has no valid name."""
    try:
        name: str = shapes_in(recorded.schema)["name"]
    except (ValueError, LookupError, TypeError):  # it may come from any file
        return ""
    return "" if name_rule(name) else name


def _changes(old: dict[str, Any], new: dict[str, Any]) -> list[Change]:
    if old.get("evaluated") != new.get("evaluated"):
        return [Change("the kind of state has changed", False)]
    found = []
    for name in ("request", "response", "state"):
        if old[name] is not None and new[name] is not None:
            found += changes(old[name], new[name], name)
        elif old[name] != new[name]:
            found.append(Change("the kind of state has changed", False))
    if old["timers"] != new["timers"]:
        found.append(Change("timers are new" if new["timers"] else "timers were removed", new["timers"]))
    return found


def _listed(sentences: list[str]) -> str:
    return "; ".join(sentences[:5]) + (f"; and {len(sentences) - 5} more" if len(sentences) > 5 else "")
