"""Backups over HTTP: streams a snapshot at the client's pace."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from twisted.internet.defer import CancelledError
from twisted.logger import Logger
from twisted.web.iweb import IRequest

from ..._access.admission import RequestKind
from ..._access.rights import Right
from ..._http import READ_OPTIONS, Options, Outflow, Policy, abort_request, to_json
from ...errors import Overloaded
from ...node import BackupReader, ConsensusNode
from ._progress import with_progress
from ._web._access import principal_of
from ._web._routes import route

_log = Logger()


class BackupApi:
    """Serves backups, one at a time per client, so that a deliberately slow client cannot delay others.

    :param node: the :class:`~zlayer_consensus.node.ConsensusNode`.
    :param clock: an ``IReactorTime``, for the client's timeout.
    """

    def __init__(self, node: ConsensusNode, clock: Any) -> None:
        self._node = node
        self._clock = clock
        self._served: set[str] = set()
        """The names of the clients that are being sent a backup."""

    @route("GET", "/v1/backup", Policy(Right.READ, RequestKind.ADMINISTRATION, "administration"))
    async def backup(self, request: IRequest) -> bytes:
        """Serve ``GET /v1/backup``. An error after the first byte of the file aborts the connection."""
        options = Options(request.uri, READ_OPTIONS)
        stale = options.stale
        client = principal_of(request).name
        if client in self._served:
            raise Overloaded("backups", 1)
        self._served.add(client)
        try:
            opening = self._node.serving.open_backup(stale=stale, **options.keywords)
            backup = await with_progress(request, self._node, opening)
            with closing(backup):
                await self._send(request, backup)
        finally:
            self._served.remove(client)
        return b""

    async def _send(self, request: Any, backup: BackupReader) -> None:
        if request.startedWriting:  # lines about the progress were sent, so it is too late for headers
            request.write(to_json({"index": backup.index, "bytes": backup.size}))
        else:
            request.setHeader(b"content-type", b"application/octet-stream")
            request.setHeader(b"content-length", b"%d" % backup.size)
            request.setHeader(b"x-zlayer-index", b"%d" % backup.index)

        outflow = Outflow(request, self._clock)
        try:
            while data := await backup.read():
                await outflow.write(data)
        except CancelledError:  # the client has disconnected
            raise
        except Exception as error:
            # The response has started, so an incomplete body is the only way to signal the error.
            _log.error("a backup was aborted, and the client has an incomplete file: {error}", error=error)
            gone = request.notifyFinish().addErrback(lambda _: None)
            abort_request(request)
            await gone
        finally:
            outflow.close()
