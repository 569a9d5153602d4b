"""The base of all clients without Twisted."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Self, TypeVar

from .._encoding.raft_types import Request, Response
from ..client import ApplicationCalls, ClusterCalls, KnownCluster, Settings, complete_settings, described
from .process import Process, this_process

if TYPE_CHECKING:
    from ..client import AsyncioDriver, BlockingDriver
    from ..node import Application
    from ..tls import ClientTls

_Calls = TypeVar("_Calls")


class PerProcess(Generic[_Calls]):
    """Gives each process connections and sessions of its own.

    :param settings: for all processes. A child may have another environment, or lack the right to read the files.
    """

    _driver: ClassVar[type[BlockingDriver | AsyncioDriver]]

    def __init__(self, make_calls: Callable[[ClusterCalls], _Calls], settings: Settings, timeout: float) -> None:
        self._make_calls = make_calls
        self._known = KnownCluster(settings)
        self._timeout = timeout
        self._by_process: dict[Process, tuple[ClusterCalls, _Calls]] = {}
        self._parts()  # now, so that an invalid token is reported now

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that this client uses; empty until a member has responded."""
        return self._known.id

    @property
    def _cluster(self) -> ClusterCalls:
        return self._parts()[0]

    @property
    def _calls(self) -> _Calls:
        return self._parts()[1]

    def _parts(self) -> tuple[ClusterCalls, _Calls]:
        if (process := this_process()) not in self._by_process:
            driver = self._driver(self._known.settings.tls)
            check = process.check_may_block if driver.blocks else lambda: None
            cluster = ClusterCalls.connect(driver, self._known, self._timeout, check)
            self._by_process.setdefault(process, (cluster, self._make_calls(cluster)))  # another thread may be faster
        return self._by_process[process]

    def __deepcopy__(self, memo: object) -> Self:
        return self


class BaseApplicationClient(PerProcess[ApplicationCalls], Generic[Request, Response]):
    """The constructor of a client for an application."""

    def __init__(
        self,
        application: Application[Request, Response, Any] | type[Request],
        addresses: Iterable[str] | None = None,
        *,
        discover: bool = True,
        cluster_id: str = "",
        tls: ClientTls | None = None,
        token: str | Callable[[], str] = "",
        timeout: float = 10.0,
    ) -> None:
        description = described(application)
        settings = complete_settings(addresses, discover, cluster_id, tls, token)
        super().__init__(lambda cluster: ApplicationCalls(cluster, description), settings, timeout)
