"""Decorators that declare a route on the method that serves it: HTTP methods, path and policy.

No route can be declared without a policy, and no policy without its right. ``Router`` collects the routes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import product
from typing import Any, Final, NamedTuple, TypeVar

from ..._util.admission import RequestKind
from ..._util.rights import Right
from ._access import Policy
from ._http import ETCD_PREFIXES, MAX_JSON_BYTES

_F = TypeVar("_F", bound=Callable[..., Any])

HEALTH: Final = Policy(None, RequestKind.PROBE, "probe", public=True)
STATUS: Final = Policy(None, RequestKind.PROBE, "probe")
ADMINISTER: Final = Policy(Right.ADMINISTER, RequestKind.ADMINISTRATION, "administration", MAX_JSON_BYTES)


class Declaration(NamedTuple):
    """One route of a method."""

    methods: list[str]
    path: str
    policy: Policy
    is_direct: bool


def route(methods: str, path: str, policy: Policy) -> Callable[[_F], _F]:
    """Serve a path with Klein. The method gets a twisted.web request, and may stream its response."""
    return _declare(Declaration(methods.split(), path, policy, is_direct=False))


def direct(methods: str, path: str, policy: Policy) -> Callable[[_F], _F]:
    """Serve a path without twisted.web's request and Klein. The method gets head, client and body.

    That is for the hot routes, where it saves most of the processor time, and for paths that Klein cannot route.

    :param path: if it ends with ``/...``, that stands for one or more segments.
    """
    return _declare(Declaration(methods.split(), path, policy, is_direct=True))


def v3(paths: str, policy: Policy) -> Callable[[_F], _F]:
    """Serve paths of etcd's protocol directly, below each of its prefixes."""
    whole = (f"/{prefix.decode()}/{path}" for prefix, path in product(ETCD_PREFIXES, paths.split()))
    return _declare(*(Declaration(["POST"], path, policy, is_direct=True) for path in whole))


def _declare(*declarations: Declaration) -> Callable[[_F], _F]:
    def decorate(method: _F) -> _F:
        vars(method).setdefault("routes", []).extend(declarations)
        return method

    return decorate


def routes_of(api: type) -> Iterator[tuple[str, Declaration]]:
    """Yield the routes that a class declares, each with the name of its method."""
    for name, method in vars(api).items():
        for declaration in getattr(method, "routes", ()):
            yield name, declaration
