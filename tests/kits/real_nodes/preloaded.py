"""
Imports all modules that a node needs into the process from which the tests' nodes are forked.

Klein imports the reactor, but each process needs its own. So Klein gets a stand-in here, which only ``Klein.run`` uses.
"""

from __future__ import annotations

import gc
import sys
from importlib import import_module
from types import ModuleType

from twisted.application.service import IServiceMaker
from twisted.plugin import getPlugins

from twisted import internet

__all__: list[str] = []

_REACTOR = "twisted.internet.reactor"


def _preload() -> None:
    for name in (
        "cryptography.hazmat.backends.openssl",
        "encodings.idna",
        "tests.kits.real_nodes.forked_cluster",
        "twisted.cred.strcred",
        "twisted.internet.default",
        "twisted.scripts.twistd",
        "twisted.web.template",
        "werkzeug.test",
        "zlayer_consensus.daemon._process_service",
        "zlayer_consensus.daemon.service",
        "zlayer_consensus.tls._credentials",
    ):
        import_module(name)
    list(getPlugins(IServiceMaker))
    assert _REACTOR not in sys.modules
    sys.modules[_REACTOR] = internet.reactor = ModuleType(_REACTOR)  # type: ignore[assignment]
    try:
        import_module("zlayer_consensus.network._http._resource")
    finally:
        del sys.modules[_REACTOR], internet.reactor
    # Keep the garbage collector of a forked process from visiting, and thereby copying, the shared objects.
    gc.collect()
    gc.freeze()


_preload()
