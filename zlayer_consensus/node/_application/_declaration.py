"""What an application declares to its cluster. A node runs only in a cluster that has recorded something compatible."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any

from ..._config.consensus import DEFAULT_QUOTA, ConsensusConfig
from ..._encoding import cbor
from ..._util.addresses import name_rule
from ...errors import ClusterTooOld, ConfigError, TypesChanged, WrongApplication
from ...raft import TOOLKIT_LEVEL, FeatureLevels, Membership
from ._application import Application

_APSW_LEVEL = 3
"""Version 0.1.0 worked at a lower toolkit level. Version 0.2.0 had ``migrations`` in the schema of every class."""
_MAX_SCHEMA_BYTES = 64 << 10
"""The limit for the encoded types of an application. Each configuration entry and each snapshot has a copy."""
INCOMPATIBLE_REMEDY = "No version may do that: restore the old declaration, and add a field or a class instead"


class Declaration:
    """The name, the feature levels and the schema of the application that this node runs.

    :param shapes: the schema apart from the name; see :func:`shapes_in`.
    :raises ValueError: if the schema is too large.
    """

    initial_state = b""
    """The state from which a new cluster starts, for the log; empty if it is not declared."""
    library = ""
    """The library that computes the state, if its versions may give different results."""
    digest_kind = ""
    """Empty if the state has no digest."""
    explain: Callable[[bytes, bytes], str] | None = None
    """Names the parts of the state in which two digests differ."""

    def __init__(self, application: Application, shapes: dict[str, Any]) -> None:
        self.name, self.types = application.name, application.types
        self.levels = FeatureLevels(TOOLKIT_LEVEL, application.version)
        self.schema = cbor.dumps({"name": self.name, **shapes}, canonical=True)
        """The name, and the shapes of the declared types, as the log records them."""
        if len(self.schema) > _MAX_SCHEMA_BYTES:
            raise ValueError(f"describing the types takes {len(self.schema)} bytes, more than {_MAX_SCHEMA_BYTES}")
        self._checks_commands = application.check_command is not None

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
        is_before_apsw = recorded.levels.toolkit < _APSW_LEVEL and "evaluated" in shapes_in(self.schema)
        if name and (is_before_apsw or "migrations" in shapes_in(recorded.schema)):
            raise ClusterTooOld("its log has the calls of a class or a database without their changes")

    def check_cluster(self, recorded: Membership) -> None:
        """Check that this node can take part in a cluster with a committed configuration.

        :raises WrongApplication: if the cluster runs another application.
        :raises VersionTooOld: if the cluster works at a later version.
        :raises TypesChanged: if the types differ without a new version, or in a way that no version allows.
        """
        self.check_name(recorded)
        self.levels.check(recorded.levels)
        if recorded.schema and _kind_of_state(recorded.schema) != _kind_of_state(self.schema):
            raise TypesChanged(recorded.levels.application, "the kind of state has changed", INCOMPATIBLE_REMEDY)


def _kind_of_state(schema: bytes) -> tuple[str | None, bool]:
    shapes = shapes_in(schema)
    return shapes.get("evaluated"), shapes["state"] is None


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
