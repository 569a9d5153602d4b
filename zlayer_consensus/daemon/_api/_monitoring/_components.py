"""The components around a node that the status and the metrics report on."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import attrs

from ...._http import LimitedSite
from ...._util.histogram import Histogram
from ....network import Traffic
from ..._backups import ScheduledBackups
from ..._process._gc import CollectorStats
from .._web._errors import ErrorResponses
from ._reports import Reports

if TYPE_CHECKING:
    from ....tls import ListenerTls


@attrs.frozen(kw_only=True)
class Components:
    """The components around a node. Those that a process does not have are left out.

    :param collector_stats: statistics of the process's garbage collector.
    :param site: the clients' site, with its connections and refused requests.
    :param errors: counts the error responses of the site and of all resources.
    :param certificates: the TLS of both listeners, by ``peer`` and ``client``.
    :param syncs: the durations of syncs, by ``log`` and ``snapshots``.
    :param traffic: the bytes to and from each peer.
    :param backups: takes backups on a schedule.
    :param may_start_empty: whether the node would bootstrap a cluster without being told to; see ``NodeConfig``.
    :param reports: what the application adds to the status and the metrics.
    :param history: the samples for the plots of the web page, oldest first.
    """

    collector_stats: CollectorStats | None = None
    site: LimitedSite | None = None
    errors: ErrorResponses | None = None
    certificates: Mapping[str, ListenerTls] = attrs.field(factory=dict)
    syncs: Mapping[str, Histogram] = attrs.field(factory=dict)
    traffic: Traffic | None = None
    backups: ScheduledBackups | None = None
    may_start_empty: bool = False
    reports: Reports | None = None
    history: Sequence[Mapping[str, Any]] = ()
