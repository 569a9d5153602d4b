"""What the two clients for an application have in common. A client of the store does not load this."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from ..client import ApplicationClient, ClientTls
from ..types import RaftTypes, Request, Response
from .client import PerProcess, copy_addresses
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
        super().__init__(
            partial(
                ApplicationClient,
                addresses=copy_addresses(addresses),
                name=name,
                types=types,
                discover=discover,
                cluster_id=cluster_id,
                tls=tls,
                token=token,
                timeout=timeout,
            )
        )
