"""Rolling upgrades: a node runs only with a compatible version, and proposes only commands that all members know."""

from __future__ import annotations

import sys
from functools import lru_cache
from typing import Any

from .._config.consensus import DEFAULT_QUOTA, ConsensusConfig
from .._encoding import cbor
from .._encoding.shapes import Change, changes
from .._util.addresses import name_rule
from ..errors import ClusterTooOld, CodeChanged, CommandTooNew, ConfigError, NotLeader, TypesChanged, WrongApplication
from ..raft import TOOLKIT_LEVEL, FeatureLevels, Membership, schema_id
from ..storage import VerifiedMachine, verify_machine
from ._application import Application, as_application
from ._replies import describe

_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
_CONVERSIONS = ("from_previous", "migrations")
"""A corrected release of the same version may change these. The version rises only if all members have the same."""
_MAX_SCHEMA_BYTES = 64 << 10
"""The limit for the encoded types of an application. Each configuration entry and each snapshot has a copy."""


class ApplicationVersion:
    """The application that this node runs: its name, its version and its declared types.

    :param application: has the name, the version and the types.
    :param machine: its state machine.
    :param accept_changed_code: see the setting of that name.
    :raises ValueError: if the description of the types is too large, or a migration is for a later version.
    :raises TypeError: if a class does not fit its predecessor.
    """

    def __init__(self, application: Application, machine: VerifiedMachine, accept_changed_code: bool = False) -> None:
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
        described = application.description
        self.is_class = described is not None
        self._code = None if described is None or accept_changed_code else described.code
        self._has_source = described is not None and described.code is not None
        if described is not None and described.code is not None:
            shapes["code"] = {"python": _PYTHON, "hashes": described.code}
        self._migrations = None if machine.trial is None else list(machine.trial.migrations)
        if self._migrations is not None:
            if (last := max(self._migrations, default=0)) > self.version:
                raise ValueError(f"migration {last} would never run, because the version is {self.version}")
            shapes["migrations"] = self._migrations
        self.schema = cbor.dumps(shapes, canonical=True)
        """The name, and the shapes of the declared types, as the log records them."""
        if len(self.schema) > _MAX_SCHEMA_BYTES:
            raise ValueError(f"describing the types takes {len(self.schema)} bytes, more than {_MAX_SCHEMA_BYTES}")
        self.initial_state = b"" if plain is None else plain.encode_initial_state()
        """Empty if the state is not declared."""
        self._command_version = application.command_version
        self._checks_commands = application.check_command is not None
        self._library = machine.library
        self._misfit = types.request_codec.find_incompatibility
        self._previous: ApplicationVersion | None = None
        if described is not None and described.previous_class is not None:
            earlier: Application = as_application(described.previous_class)
            self._previous = ApplicationVersion(earlier, verify_machine(earlier.make_machine()), accept_changed_code)
            self._check_growth(self._previous, described.converts_state)

    def _check_growth(self, previous: ApplicationVersion, converts_state: bool) -> None:
        old, new = shapes_in(previous.schema), shapes_in(self.schema)
        if converts_state and old["state"] is not None:
            old = {**old, "state": new["state"] or old["state"]}
        if incompatible := [each.sentence for each in _changes(old, new) if not each.compatible]:
            rule = "Calls and results can only grow; for any other change of the state, write from_previous"
            raise TypeError(
                f"version {self.version} does not fit version {previous.version}: {_listed(incompatible)}. {rule}"
            )

    def versions_before(self, saved: Membership) -> tuple[int, ...]:
        """Return the versions of the predecessors that a node with a snapshot of this configuration does not need."""
        if (previous := self._previous) is None:
            return ()
        own = (previous.version,) if previous.version < saved.levels.application else ()
        return (*previous.versions_before(saved), *own)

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
        if self._library is not None and name and recorded.levels.toolkit < self._library.first_toolkit_level:
            raise ClusterTooOld(self._library.library)

    def check_cluster(self, recorded: Membership) -> None:
        """Check that this release can take part in a cluster with a committed configuration.

        :raises WrongApplication: if the cluster runs another application.
        :raises VersionTooOld: if the cluster works at a later version.
        :raises TypesChanged: if the types differ without a new version, or in a way that no version allows.
        :raises CodeChanged: if code or migrations differ from those of the cluster's version, or that has no class.
        """
        self.check_name(recorded)
        self.levels.check(recorded.levels)
        if recorded.schema in (self.schema, b""):
            return
        version, old = recorded.levels.application, shapes_in(recorded.schema)
        self._check_migrations(version, old.get("migrations"))
        if self.is_class and version < self.version:
            if self._previous is None or self._previous.version < version:
                remedy = f"Keep the class of version {version} in a file of its own, and name it with previous=..."
                raise CodeChanged(version, f"version {self.version} has no predecessor of that version", remedy)
            self._previous.check_cluster(recorded)
            return
        found = _changes(old, shapes_in(self.schema))
        new_version = f"Give the application a new version: Application(..., version={version + 1})"
        if self.is_class:
            new_version = (
                f"Put the class as it was into a file of its own, and give the new one the keywords "
                f"version={version + 1} and previous=, with the old class"
            )
            if found:
                raise TypesChanged(version, _listed([each.sentence for each in found]), new_version)
        if incompatible := [each.sentence for each in found if not each.compatible]:
            remedy = "No version may do that: restore the old declaration, and add a field or a class instead"
            raise TypesChanged(version, _listed(incompatible), remedy)
        if found and version == self.version:
            raise TypesChanged(version, _listed([each.sentence for each in found]), new_version)
        if self._code is not None and not self.why_code_is_unchecked(recorded):
            # What is new cannot be used by commands that are unchanged.
            hashes = {name: digest for name, digest in old["code"]["hashes"].items() if name not in _CONVERSIONS}
            changed = [name for name, digest in hashes.items() if self._code.get(name) != digest]
            if changed:
                raise CodeChanged(version, f"{_listed(changed)} had other code in that version", new_version)

    def _check_migrations(self, version: int, recorded: list[int] | None) -> None:
        """Without a record, a database counts as having run all migrations up to its version."""
        own = [each for each in self._migrations or () if each <= version]
        if recorded is not None and own != recorded:
            remedy = f"Leave those as they are, and give a new migration a number above {version}"
            raise CodeChanged(version, f"it has had the migrations {recorded}, but this release has {own}", remedy)

    def why_code_is_unchecked(self, recorded: Membership) -> str:
        """Return why the code of a class cannot be compared with that of a configuration; empty if it can."""
        if self._previous is not None and recorded.levels.application < self.version:
            return self._previous.why_code_is_unchecked(recorded)
        if not self.is_class or not recorded.schema:
            return ""
        if (code := shapes_in(recorded.schema).get("code")) is None or not self._has_source:
            return "the source of its class was not available"
        if code["python"] != _PYTHON:
            return f"the cluster has recorded it with Python {code['python']}, and this is Python {_PYTHON}"
        if self._code is None:
            return "accept_changed_code is set; remove it after the emergency, or with changed code at the next version"
        return ""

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
    """Decode a schema: ``name``, the shapes of ``request``, ``response`` and ``state``, and the flag ``timers``."""
    shapes: dict[str, Any] = cbor.loads(schema, max_items=cbor.MANY_ITEMS)
    return shapes


def release_id(schema: bytes) -> bytes:
    """Return the 8 bytes by which a node that is no member yet reports its schema. Half of them ignore the code."""
    if not schema or "code" not in (shapes := shapes_in(schema)):
        return schema_id(schema)
    types = cbor.dumps({name: value for name, value in shapes.items() if name != "code"}, canonical=True)
    return schema_id(types)[:4] + schema_id(schema)[4:]


def has_types_of(reported: bytes, schema: bytes) -> bool:
    """Return whether a :func:`release_id` has the types of a schema. The node itself checks whether its code fits."""
    return reported[:4] == release_id(schema)[:4]


def application_of(recorded: Membership) -> str:
    """Return the name of the application in a configuration; empty if it has no valid name."""
    try:
        name: str = shapes_in(recorded.schema)["name"]
    except (ValueError, LookupError, TypeError):  # it may come from any file
        return ""
    return "" if name_rule(name) else name


def _changes(old: dict[str, Any], new: dict[str, Any]) -> list[Change]:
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
