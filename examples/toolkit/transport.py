"""A transport over TCP. Every call has a connection of its own, which carries one netstring in each direction."""

from twisted.internet.defer import CancelledError, Deferred, fail
from twisted.internet.endpoints import clientFromString, connectProtocol, serverFromString
from twisted.internet.error import ConnectionRefusedError as ConnectionRefused
from twisted.internet.protocol import Factory
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.protocols.basic import NetstringReceiver
from zope.interface import implementer

from zlayer_consensus import ConsensusError
from zlayer_consensus.errors import PeerUnreachable
from zlayer_consensus.network import (
    MAX_BODY_BYTES,
    ITransport,
    decode_request,
    decode_response,
    encode_error,
    encode_reply,
    encode_request,
)

log = Logger()


class Netstrings(NetstringReceiver):
    MAX_LENGTH = MAX_BODY_BYTES + 100  # the body, and the name of the RPC or the status before it


class ServerConnection(Netstrings):
    def connectionMade(self):
        self.factory.connections.add(self)

    def connectionLost(self, reason):
        self.factory.connections.discard(self)

    def stringReceived(self, string):
        Deferred.fromCoroutine(self.respond(string))

    async def respond(self, string):
        name, _, body = string.partition(b" ")
        try:
            frame = decode_request(name.decode(), body)
            reply = await self.factory.service.handle(frame.envelope, frame.message)
            status, (_, body) = 200, encode_reply(frame.envelope, reply)
        except Exception as error:
            if not isinstance(error, ConsensusError):
                log.failure("The node failed to handle a request")
            status, body = encode_error(error)
        self.sendString(b"%d %s" % (status, body))


class NodeFactory(Factory):
    protocol = ServerConnection

    def __init__(self, service):
        self.service = service
        self.connections = set()


class ClientConnection(Netstrings):
    def __init__(self):
        self.response = Deferred()

    def stringReceived(self, string):
        if not self.response.called:
            self.response.callback(string)

    def connectionLost(self, reason):
        if not self.response.called:
            self.response.errback(reason)


@implementer(ITransport)
class TcpNetwork:
    """Calls nodes whose addresses are ``host:port``, and receives their calls."""

    def __init__(self, reactor):
        self.reactor = reactor
        self.calls = set()
        self.stopped = False

    async def listen(self, service, endpoint):
        self.factory = NodeFactory(service)
        self.port = await serverFromString(self.reactor, endpoint).listen(self.factory)

    async def stop_listening(self):
        await self.port.stopListening()
        for connection in list(self.factory.connections):
            connection.transport.abortConnection()
        while self.factory.connections:
            await deferLater(self.reactor, 0)

    def call(self, address, envelope, request, timeout, progress=None):
        if self.stopped:
            return fail(PeerUnreachable(address, "this network was stopped", sent=False))
        connection = ClientConnection()
        call = Deferred.fromCoroutine(self.exchange(connection, address, envelope, request))
        self.calls.add(call)
        call.addTimeout(timeout, self.reactor)
        call.addErrback(self.explain, connection, address)
        call.addBoth(self.finish, call)
        return call

    async def exchange(self, connection, address, envelope, request):
        name, body = encode_request(envelope, request)
        try:
            await connectProtocol(clientFromString(self.reactor, f"tcp:{address}"), connection)
            connection.sendString(name.encode() + b" " + body)
            status, _, body = (await connection.response).partition(b" ")
        finally:
            if connection.transport:
                connection.transport.abortConnection()
        return decode_response(name, int(status), body, address=address, envelope=envelope)

    def explain(self, failure, connection, address):
        if failure.check(ConsensusError):
            return failure
        if failure.check(CancelledError) and not self.stopped:
            return failure  # the caller has cancelled the call
        # Without a connection, the request certainly was not sent.
        sent = connection.transport is not None
        # Followers replace a silent leader at once if its port refuses connections.
        refused = isinstance(failure.value, ConnectionRefused)
        raise PeerUnreachable(address, failure.getErrorMessage(), sent=sent, refused=refused)

    def finish(self, result, call):
        self.calls.discard(call)
        return result

    def transport(self, address):
        return "tcp"

    def stop(self):
        self.stopped = True
        for call in list(self.calls):
            call.cancel()
        return deferLater(self.reactor, 0)  # the connections are closed one turn after they were aborted
