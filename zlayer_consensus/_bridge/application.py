"""What the two clients for an application have in common. A client of the store does not load this."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from .._encoding.raft_types import Request, Response
from ..client import ApplicationClient, complete_settings
from ..tls import ClientTls
from .methods import Attribute
from .per_process import PerProcess

if TYPE_CHECKING:
    from ..node import Application


class BaseApplicationClient(PerProcess[ApplicationClient[Request, Response]]):
    """The constructor and attributes of a client for an application."""

    cluster_id = Attribute[str]()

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
        settings = complete_settings(addresses, discover, cluster_id, tls, token)
        super().__init__(partial(ApplicationClient, application=application, timeout=timeout), settings)
