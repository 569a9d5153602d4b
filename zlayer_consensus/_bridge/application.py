"""What the two clients for an application have in common. A client of the store does not load this."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from .._encoding.raft_types import RaftTypes, Request, Response
from ..client import ApplicationClient, ClientTls
from ..client._settings import complete_settings
from .client import PerProcess
from .methods import Attribute


class BaseApplicationClient(PerProcess[ApplicationClient[Request, Response]]):
    """The constructor and attributes of a client for an application."""

    cluster_id = Attribute[str]()

    def __init__(
        self,
        addresses: Iterable[str] | None,
        name: str,
        types: RaftTypes[Request, Response],
        *,
        discover: bool = True,
        cluster_id: str = "",
        tls: ClientTls | None = None,
        token: str | Callable[[], str] = "",
        timeout: float = 10.0,
    ) -> None:
        settings = complete_settings(addresses, discover, cluster_id, tls, token)
        super().__init__(partial(ApplicationClient, name=name, types=types, timeout=timeout), settings)
