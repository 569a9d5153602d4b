"""What the components around a node add to its status, and to its problems."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

import attrs
from msgspec.structs import replace
from twisted.logger import LogLevel

from ..._config.clients import Clients
from ..._util.admission import RequestKind
from ..._util.rights import ANYBODY, Principal, Right
from ...errors import ExitCode
from ...kv import MAX_LEASES
from ...node import ConsensusNode, Found, ProblemKind
from ...status import BackupStatus, CertificateStatus, ClientsStatus, CollectorStatus, Status, StoreStatus
from ._components import Components

_NEARLY: Final = 0.8
"""The fraction of a limit above which there is a warning."""
_OVERLOAD_SECONDS: Final = 60.0
"""How long a refused request is shown as a problem."""

QUOTA_NEAR: Final = ProblemKind(
    "quota_near",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "A leader whose store has reached its quota refuses puts.",
    "delete keys, or raise quota_bytes in [storage] on every node, and restart them one after the other",
    delay=10.0,
)
QUOTA_REACHED: Final = attrs.evolve(
    QUOTA_NEAR,
    name="quota_reached",
    exit_code=ExitCode.UNAVAILABLE,
    level=LogLevel.error,
    consequence="The cluster refuses puts.",
)
LEASES_NEAR: Final = ProblemKind(
    "leases_near",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "At the limit, no client gets a new lease or lock.",
    "correct the client that has the most; list the leases with POST /v3/lease/leases, and revoke those it has left",
    delay=10.0,
)
LEASES_REACHED: Final = attrs.evolve(
    LEASES_NEAR,
    name="leases_reached",
    exit_code=ExitCode.UNAVAILABLE,
    level=LogLevel.error,
    consequence="No client gets a new lease or lock.",
)
CERTIFICATE_EXPIRES: Final = ProblemKind(
    "certificate_expires",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "",
    "on the machine with the CA: zconsensus certs DIRECTORY {name}; then copy {name}/certificate.pem to the node",
)
CERTIFICATE_INVALID: Final = attrs.evolve(
    CERTIFICATE_EXPIRES, name="certificate_invalid", exit_code=ExitCode.CONFIGURATION, level=LogLevel.error
)
MANY_CONNECTIONS: Final = ProblemKind(
    "many_connections",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "Beyond the limit, clients are refused.",
    "raise the limit of open files: LimitNOFILE=65536 in its unit",
    delay=10.0,
)
MANY_WATCHES: Final = attrs.evolve(
    MANY_CONNECTIONS,
    name="many_watches",
    consequence="At the limit, no client can open a watch or wait for a lock here.",
)
OVERLOADED: Final = ProblemKind(
    "overloaded",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "All clients share this limit.",
    'find the client that causes the load, and see "Overload" in the troubleshooting guide',
    delay=10.0,
)


def full_status(node: ConsensusNode, components: Components, clients: Clients, caller: Principal) -> Status:
    """Return the status of a node with that of its components, as far as the caller may see it."""
    status = node.metrics()
    store = store_status(node.machine, components, status)
    # Two digests, before and after a write, would let a client check guesses of what was written.
    if store is not None and caller.may(Right.READ):
        store = replace(store, digest=node.machine.digest().hex())
    stats, site, tls = components.collector_stats, components.site, components.certificates.get("client")
    return replace(
        status,
        time_ms=int(time.time() * 1000),
        store=store,
        collector=stats and CollectorStatus(stats.full, stats.longest_full, stats.longest_young),
        clients=site and ClientsStatus(site.connections, site.limits.connections, site.admission.refused),
        open=not clients and not (tls is not None and tls.authority),
        rights=clients.rights() if caller.may(Right.ADMINISTER) else None,
        certificates={
            name: CertificateStatus(int(each.expires.timestamp() * 1000), each.revoked)
            for name, each in components.certificates.items()
        },
        backup=components.backups and (components.backups.last or BackupStatus("", 0)),
    )


def store_status(machine: Any, components: Components, status: Status) -> StoreStatus | None:
    """Return the status of the store, without its digest; None with another application, or while it is replaced."""
    if components.store is None or status.replacing:
        return None
    return StoreStatus(
        revision=machine.revision,
        compacted_revision=machine.compacted_revision,
        keys=len(machine),
        leases=machine.leases,
        watches=components.store.watches,
        memory_bytes=machine.memory_bytes,
        quota_bytes=components.quota_bytes,
    )


def find_problems(machine: Any, components: Components, status: Status) -> Iterator[Found]:
    """Yield the problems of the components. This is a check for the node's registry."""
    store = store_status(machine, components, status)
    if store is not None and store.memory_bytes >= _NEARLY * store.quota_bytes:
        # The leader's quota decides, but any member may become the leader.
        refuses = store.memory_bytes >= store.quota_bytes and status.role == "leader"
        text = f"has a store of {store.memory_bytes:,} bytes, and a quota of {store.quota_bytes:,}"
        yield Found(QUOTA_REACHED if refuses else QUOTA_NEAR, text)
    for listener, tls in components.certificates.items():
        if warning := tls.warning:
            kind = CERTIFICATE_EXPIRES if tls.valid else CERTIFICATE_INVALID
            text = f"has a certificate to replace in [tls.{listener}]. {warning}"
            yield Found(kind, text, listener, kind.remedy.format(name=status.name))
    if store is not None and store.leases >= _NEARLY * MAX_LEASES:
        text = f"has {store.leases:,} of {MAX_LEASES:,} possible leases{_most(machine.store.leases.by_owner)}"
        yield Found(LEASES_REACHED if store.leases >= MAX_LEASES and status.role == "leader" else LEASES_NEAR, text)
    if components.errors is not None and (refusal := components.errors.overload(_OVERLOAD_SECONDS)):
        yield Found(OVERLOADED, f"has refused a request within the last minute: {refusal}")
    site = components.site
    if site is not None and components.store is not None:
        slots = site.limits.slots()[RequestKind.WATCH]
        if (used := slots - site.admission.free_slots(RequestKind.WATCH)) > _NEARLY * slots:
            text = f"serves {used:,} of {slots:,} possible requests for watches"
            yield Found(MANY_WATCHES, text + _most(components.store.watches_by_client))
    if site is not None and site.connections > _NEARLY * site.limits.connections:
        yield Found(
            MANY_CONNECTIONS, f"has {site.connections} of {site.limits.connections} possible client connections"
        )


def _most(counts: Counter[str]) -> str:
    """Return the end of a sentence that names the client with the highest count; empty if clients have no names."""
    name, count = max(counts.items(), key=lambda item: item[1], default=("", 0))
    return "" if name in ("", ANYBODY.name) else f"; the client {name} has the most, {count:,}"
