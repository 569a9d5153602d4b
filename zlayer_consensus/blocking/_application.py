"""The client of an application, for programs with ordinary, blocking calls."""

from __future__ import annotations

from typing import Any

from .._adapters.client import BaseApplicationClient
from .._encoding.raft_types import Request, Response
from ..client import run_blocking
from ._calls import Calls
from ._cluster import ClusterMethods


class ApplicationClient(BaseApplicationClient[Request, Response], ClusterMethods, Calls[Request, Response]):
    """An :class:`~zlayer_consensus.client.ApplicationClient` whose methods block. Threads can share it.

    It connects at the first call. ``with`` closes it. The following holds for the clients and nodes of ``aio``, too:

    - **Threads.** Plain calls start threads only briefly: to look up a host name, and to send a request that many
      threads share. Watches and nodes run in :ref:`the background thread <client-threads>`, and a node has others for
      its files. A blocking call from the background thread raises ``RuntimeError``.
    - **Fork.** A client works in the child, with connections of its own. So it suits ``multiprocessing``, and gunicorn
      with or without ``--preload``. Watches and started nodes stay with the parent, and raise ``RuntimeError`` in the
      child.
    - **Pickle.** ``multiprocessing`` needs it unless it forks. A client's copy has the token, the paths of the TLS
      files, and connections of its own. A function that you pass has to be one that can be pickled.
    - **The end of the program.** ``atexit`` functions can make calls. They can use nodes only if they were registered
      after the client or node was made, and the background thread runs already.
    - **Zip files.** One has to have the package with all its files. For PyInstaller, pass
      ``--collect-all zlayer_consensus``.
    - **gevent and eventlet.** Plain calls work. Watches and nodes raise ``RuntimeError``, because a busy greenlet would
      stop them.

    The example uses ``stock.py`` from :doc:`/start/tutorial`.

    >>> with Cluster(stock.application) as cluster:
    ...     client = cluster.client()  # outside a test: ApplicationClient(stock.application, ["node1:8000"])
    ...     client.propose(stock.Add("apple", 5))
    5
    """

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return run_blocking(getattr(self._calls, name)(*args, **kwargs))
