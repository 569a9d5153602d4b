"""What an application that comes with the toolkit may add to the HTTP interface of every node."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import TYPE_CHECKING

from .._plugins import DAEMON, load_plugins

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric

    from ..node import ConsensusNode
    from ..status import Status


class DaemonPlugin:
    """The base class of the plugins in ``_plugins.DAEMON``.

    They apply whichever application the node runs. To extend only its own nodes, an application uses ``Host``.
    """

    def routes(self, node: ConsensusNode) -> Iterable[object]:
        """Return objects whose methods declare routes with ``@route``."""
        return ()

    def metrics(self, status: Status) -> Iterable[Metric]:
        """Return further metrics that follow from the node's status."""
        return ()


@cache
def daemon_plugins() -> list[DaemonPlugin]:
    """Return the plugins."""
    return list(load_plugins(DAEMON, DaemonPlugin))
