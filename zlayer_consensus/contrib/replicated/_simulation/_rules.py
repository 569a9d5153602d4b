"""The plans, the calls and the upgrades in a scenario of a class."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any

import attrs

from ...._encoding.raft_types import Query
from ...._seam import Action, ChunkSizes, Knobs, Plan, Rules, Version
from ....errors import ConversionError, UnknownCall
from ....node import Application
from ....testing.simulation import Read
from .._definition import Definition

KINDS = (
    "failed transfer",
    "failed transfer",
    "deposed leader",
    "disks full",
    "add learner",
    "slow apply",
    "hanging timer",
)
"""A run of a class gets about half of these faults, too. Most can hit a leader between evaluating and applying."""
_PAGES_BYTES = 16 << 10


class ClassRules(Rules):
    """See :class:`Rules`."""

    deploy_pause = 1.0  # the members have to be up together for a handover

    def is_for(self, application: Application[Any, Any, Any]) -> bool:
        """Return whether the application is a class."""
        return isinstance(application.description, Definition)

    def check_upgrade(self, old: Version, new: Version) -> None:
        """Compare only the declarations. Releases have no numbers, and their nodes compare the enums."""
        self._check_declarations(old, new)

    def has_task(self, versions: Sequence[Version], name: str) -> bool:
        """Ask the classes."""
        definitions = [each.application.description for each in versions]
        return any(isinstance(each, Definition) and each.has_task(name) for each in definitions)

    def draw_plan(self, seed: int, upgrade: bool) -> Plan:
        """Draw a plan that also has the faults and the settings for methods."""
        plan = Plan.draw(seed, upgrade=upgrade, further_kinds=KINDS)
        return plan.evolve(knobs=_with_methods(plan.knobs, Random(f"{seed} class")))

    def action_of(self, request: Any) -> Action:
        """Take a query for a read."""
        return Read(request) if isinstance(request, Query) else super().action_of(request)

    def command_for(self, old: Version, new: Version, version: Version, command: Any) -> Any:
        """See :func:`own_call`."""
        return own_call(version, command)


def own_call(version: Version, call: Any) -> Any:
    """Return a command or a query of the clients in the classes of a release.

    :raises UnknownCall: if the code of that release could not make the call.
    """
    if version.later is None:
        return call
    is_query = isinstance(call, Query)
    theirs, own = (
        each.client_query_codec if is_query else each.request_codec for each in (version.later.types, version.types)
    )
    assert theirs is not None
    assert own is not None
    data = theirs.encode(call)
    try:
        converted = own.decode(data)
    except ConversionError as error:
        raise UnknownCall(call.name, error.problem) from None
    if theirs.encode(theirs.decode(own.encode(converted))) != data:
        raise UnknownCall(call.name, "a part of its arguments would be lost")
    return converted


def _with_methods(knobs: Knobs, random: Random) -> Knobs:
    """Draw how long methods take. Make room for calls, and for snapshots of a database, which has whole pages."""
    config = knobs.config
    unit = knobs.config.election_timeout_min
    config = attrs.evolve(
        config,
        method_timeout=unit * random.choice((0.5, 2.0, 10.0)),
        max_proposal_bytes=max(1000, config.max_proposal_bytes),
        max_pending_bytes=max(1000, config.max_pending_bytes),
        session_ttl_ms=random.choice((config.session_ttl_ms, round(2000 * unit))),
        snapshot_logs_since_last=max(20, config.snapshot_logs_since_last),
        snapshot_bytes_since_last=max(8000, config.snapshot_bytes_since_last),
        _snapshot_chunk_bytes=max(_PAGES_BYTES, config.snapshot_chunk_bytes),
    )
    return attrs.evolve(
        knobs,
        config=config,
        part_bytes=max(_PAGES_BYTES, knobs.part_bytes),
        buffer_bytes=max(_PAGES_BYTES, knobs.buffer_bytes),
        migration_bytes=random.choice((ChunkSizes().part_bytes, 300, 100)),
        method_time=unit * random.choice((0.0, 0.002, 0.01)),
        slow_methods=random.choice((0.0, 0.02, 0.05)),
    )
