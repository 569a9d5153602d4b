"""Releases of version 2 of the library's ``Tally``, whose ``on_version`` does something at the rise."""

from __future__ import annotations

import os
import signal
import threading

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread
from zope.interface import implementer

import zlayer_consensus as zc
from zlayer_consensus.storage import IStateDigest, IStateVersions, IWorkingDirectory

from .library import TYPES, Tally


def sleep(seconds, function=None):
    from twisted.internet import reactor

    return deferLater(reactor, seconds, function)


@implementer(IStateVersions, IWorkingDirectory)
class Refuses(Tally):
    """Fails at the rise if it has more than one loan."""

    def open(self, directory):
        self.is_open = True

    def close(self):
        self.is_open = False

    async def on_version(self, context):
        if context.version == 2:
            await self.wait()
            assert self.is_open
            if self.count > 1:
                raise LookupError(f"{self.count} loans")

    async def wait(self):
        pass


class WaitsForTimer(Refuses):
    def wait(self):
        return sleep(0.001)


class WaitsForEver(Refuses):
    def wait(self):
        return Deferred()


@implementer(IStateDigest)
class WaitsForThread(Refuses):
    digest_kind = "count"

    def wait(self):
        return deferToThread(int)

    def state_digest(self):
        return deferToThread(bytes, self.count + 1)


class DependsOnProcess(WaitsForThread):
    async def wait(self):
        await super().wait()
        self.process = os.getpid()

    def state_digest(self):
        return deferToThread(str(self.process).encode)


class HangsInThread(Refuses):
    def wait(self):
        return deferToThread(threading.Event().wait)


class IsInterrupted(HangsInThread):
    def wait(self):
        sleep(0, lambda: signal.raise_signal(signal.SIGINT))
        return super().wait()


class EndsAfterInterrupt(WaitsForThread):
    async def wait(self):
        await super().wait()
        signal.raise_signal(signal.SIGINT)
        await super().wait()
        await super().wait()


def _release(machine):
    return zc.Application(machine, name="library", types=TYPES, version=2)


refuses = _release(Refuses)
waits_for_timer = _release(WaitsForTimer)
waits_for_ever = _release(WaitsForEver)
waits_for_thread = _release(WaitsForThread)
depends_on_process = _release(DependsOnProcess)
hangs_in_thread = _release(HangsInThread)
is_interrupted = _release(IsInterrupted)
ends_after_interrupt = _release(EndsAfterInterrupt)
