"""What the store adds to the status, the metrics and the problems of its node. etcd's metrics keep their names."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

import attrs
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from twisted.logger import LogLevel

from ..._access.admission import RequestKind
from ..._access.rights import ANYBODY, Principal, Right
from ..._http import LimitedSite
from ...daemon import Host
from ...errors import ExitCode
from ...node import DetectedProblem, ProblemKind
from ...status import Status
from ._model import MAX_LEASES
from ._service import KeyValueService
from ._state._machine import KeyValueMachine

_NEARLY: Final = 0.8
"""The fraction of a limit above which there is a warning."""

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
MANY_WATCHES: Final = ProblemKind(
    "many_watches",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "At the limit, no client can open a watch or wait for a lock here.",
    "raise the limit of open files: LimitNOFILE=65536 in its unit",
    delay=10.0,
)


class StoreReports:
    """Reports on the store of one node."""

    def __init__(self, host: Host, store: KeyValueService) -> None:
        self._node = host.node
        self._quota = host.config.quota_bytes
        self._site = host.listener.components.site
        self._store = store

    def status(self, machine: KeyValueMachine, principal: Principal) -> dict[str, object]:
        """Return the field ``store``."""
        return {
            "revision": machine.revision,
            "compacted_revision": machine.compacted_revision,
            "keys": len(machine),
            "leases": machine.leases,
            "watches": self._store.watches,
            "memory_bytes": machine.memory_bytes,
            "quota_bytes": self._quota,
            # Two digests, before and after a write, would let a client check guesses of what was written.
            "digest": machine.digest().hex() if principal.may(Right.READ) else None,
        }

    def metrics(self, machine: KeyValueMachine) -> Iterator[Metric]:
        """Yield the store's metrics."""
        yield from _store(machine, self._node.metrics(), self._site)
        yield from _quota(machine, self._quota)
        yield from _watches(self._store)

    def problems(self, machine: KeyValueMachine, status: Status) -> Iterator[DetectedProblem]:
        """Yield the limits that the store is about to reach, or has reached."""
        size = machine.memory_bytes
        leases = machine.leases
        leads = status.role == "leader"
        if size >= _NEARLY * self._quota:  # the leader's quota decides, but any member may become the leader
            text = f"has a store of {size:,} bytes, and a quota of {self._quota:,}"
            yield DetectedProblem(QUOTA_REACHED if size >= self._quota and leads else QUOTA_NEAR, text)
        if leases >= _NEARLY * MAX_LEASES:
            text = f"has {leases:,} of {MAX_LEASES:,} possible leases{_most(machine.store.leases.by_owner)}"
            yield DetectedProblem(LEASES_REACHED if leases >= MAX_LEASES and leads else LEASES_NEAR, text)
        if (site := self._site) is not None:
            free = site.admission.free_slots(RequestKind.WATCH)
            if free < (1 - _NEARLY) * site.limits.slots()[RequestKind.WATCH]:
                yield DetectedProblem(MANY_WATCHES, f"serves {site.admission.usage(RequestKind.WATCH)}")


def _most(counts: Counter[str]) -> str:
    """Return the end of a sentence that names the client with the highest count; empty if clients have no names."""
    name, count = max(counts.items(), key=lambda item: item[1], default=("", 0))
    return "" if name in ("", ANYBODY.name) else f"; the client {name} has the most, {count:,}"


def _quota(machine: KeyValueMachine, limit: int) -> Iterator[Metric]:
    yield GaugeMetricFamily(
        "zconsensus_store_memory_bytes", "Approximate memory of the store's keys and values.", machine.memory_bytes
    )
    yield GaugeMetricFamily(
        "zconsensus_store_quota_bytes", "The memory use at which this node, as leader, refuses puts.", limit
    )


def _store(machine: KeyValueMachine, m: Status, site: LimitedSite | None) -> Iterator[Metric]:
    served = {} if site is None else site.requests
    read = sum(sum(times.counts) for what, times in served.items() if what in (("get", "ok"), ("range", "ok")))
    yield CounterMetricFamily(
        "etcd_mvcc_put_total", "Puts that the node has applied, those in transactions included.", machine.puts
    )
    yield CounterMetricFamily(
        "etcd_mvcc_delete_total", "Deletions that the node has applied, of a key or a range.", machine.deletes
    )
    yield CounterMetricFamily("etcd_mvcc_txn_total", "Transactions that the node has applied.", machine.txns)
    yield CounterMetricFamily(
        "etcd_mvcc_range_total",
        "Reads of a key or a range, by the node's clients and in transactions.",
        machine.ranges + read,
    )
    yield GaugeMetricFamily(
        "etcd_mvcc_db_total_size_in_bytes",
        "The size of the newest snapshot, which holds all keys and values; 0 if there is none.",
        m.snapshot_bytes,
    )
    yield GaugeMetricFamily("etcd_debugging_mvcc_keys_total", "The number of keys.", len(machine))
    yield GaugeMetricFamily("etcd_debugging_mvcc_current_revision", "The revision of the store.", machine.revision)
    yield GaugeMetricFamily(
        "etcd_debugging_mvcc_compact_revision", "The oldest revision that can be read.", machine.compacted_revision
    )
    yield GaugeMetricFamily("zconsensus_leases", "The number of leases in the store.", machine.leases)
    yield CounterMetricFamily(
        "etcd_debugging_server_lease_expired_total",
        "Leases that ended because nobody kept them alive. Every node counts those in the entries that it applies.",
        machine.expired_leases,
    )


def _watches(store: KeyValueService) -> Iterator[Metric]:
    yield GaugeMetricFamily("etcd_debugging_mvcc_watcher_total", "Watches that are open at the node.", store.watches)
    yield CounterMetricFamily(
        "etcd_debugging_mvcc_events_total", "Events that the node has sent to watches.", store.watch_events
    )
    yield CounterMetricFamily(
        "zconsensus_watches_compacted_total",
        "Watches that ended because the history no longer had their next revision. Their clients have missed events.",
        store.compacted_watches,
    )
