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

    - **Threads.** Calls and watches run in the caller's thread. They start other threads only briefly: to look up a
      host name, and to send a request that many threads share. Nodes and the renewals of ``while_leased`` run in
      :ref:`the background thread <client-threads>`, and a node has further threads for its files. A blocking call from
      the background thread raises ``RuntimeError``.
    - **Fork.** A client works in the child, with connections of its own. So it suits ``multiprocessing``, and gunicorn
      with or without ``--preload``. The work of the background thread stays with the parent: in the child, a node that
      the parent has started raises ``RuntimeError``.
    - **Pickle.** ``multiprocessing`` pickles a client unless it forks. The client's copy has the token, the paths of
      the TLS files, and connections of its own. If you pass a function to the client, the function must be picklable.
    - **The end of the program.** An ``atexit`` function can make calls. It can use a node only if you registered the
      function after you made the client or node, and if the background thread runs already.
    - **Zip files.** A zipped program must contain the package with all its files. For PyInstaller, pass
      ``--collect-all zlayer_consensus``.
    - **gevent and eventlet.** Calls and watches work. Nodes and ``while_leased`` raise ``RuntimeError``, because a busy
      greenlet would stop the background thread.

    The example uses ``stock.py`` from :doc:`/start/tutorial`.

    >>> with Cluster(stock.application) as cluster:
    ...     client = cluster.client()  # outside a test: ApplicationClient(stock.application, ["node1:8000"])
    ...     client.propose(stock.Add("apple", 5))
    5
    """

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return run_blocking(getattr(self._calls, name)(*args, **kwargs))
