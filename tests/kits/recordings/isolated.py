"""Runs a node on recorded data. Its configuration names ports of loopback, where anything may listen by now."""

from __future__ import annotations

from twisted.internet.defer import fail, succeed
from zope.interface import implementer

from tests.kits.real_nodes.own_user import OPEN_TO_CLIENTS
from tests.kits.real_nodes.served_node import served
from zlayer_consensus.errors import PeerUnreachable
from zlayer_consensus.network import ITransport


@implementer(ITransport)
class NoNetwork:
    """A transport that reaches nothing, and listens nowhere."""

    def __init__(self, reactor):
        pass

    def call(self, address, envelope, request, timeout, progress=None):
        return fail(PeerUnreachable(address, "there is no network", sent=False))

    def transport(self, address):
        return "none"

    def stop(self):
        return succeed(None)

    async def listen(self, service, endpoint):
        pass

    async def stop_listening(self):
        pass


def isolated(application, directory):
    """Run a node that cannot call its peers, and provide its client address."""
    return served(application, directory, transport=NoNetwork, listen=OPEN_TO_CLIENTS)
