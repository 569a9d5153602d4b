"""Executes the commands and queries that clients send to an application."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred, fail
from twisted.logger import Logger
from twisted.python.failure import Failure

from ..._encoding.refusals import parts_of
from ..._util.admission import RefusalLog
from ..._util.rights import ANYBODY, Principal, Right
from ...errors import CommandRefused, ConsensusError, ConversionError, DomainError, RequestRefused
from ...node import Application, Applied, ConsensusNode, describe


class ApplicationCalls:
    """Checks a client's rights, decodes its call with the types that are open to clients, and passes it to the node.

    The methods report every error through their Deferred.
    """

    _log = Logger("zlayer_consensus.daemon")

    def __init__(self, node: ConsensusNode, application: Application) -> None:
        self.name = node.metrics().application
        self._node = node
        self._application = application
        self._types = application.types
        self._failures = RefusalLog(self._log, node.clock.seconds)

    def propose(
        self,
        client: Principal,
        data: bytes,
        *,
        session: int,
        sequence: int,
        timeout: float,
        forward: bool | None = None,
    ) -> Deferred[Applied[bytes]]:
        """Propose an encoded command; fires with the index of its entry, and its encoded result."""
        try:
            need(client, Right.WRITE, "propose commands")
            command = self._decode(self._types.client_command_codec.decode, data, "command")
            frees_space = self._check(client, command)
        except ConsensusError as error:
            return fail(error)

        def propose(seconds: float) -> Deferred[Applied[Any]]:
            # The node encodes the command again. So no client chooses the bytes in the log, and all limits hold.
            return self._node.serving.propose_encoded(
                command, session=session, sequence=sequence, timeout=seconds, forward=forward, frees_space=frees_space
            )

        if session and client is not ANYBODY:
            return self._node.serving.check_session(session, client.name, timeout, forward=forward).addCallback(propose)
        return propose(timeout)

    def _check(self, client: Principal, command: Any) -> bool:
        """Have the application check a command; return whether it frees space."""
        check_client, frees_space = self._application.check_client, self._application.frees_space
        try:
            if check_client is not None and (returned := check_client(client.name, command)) is not None:
                raise TypeError(f"check_client must return None or raise a DomainError, but returned {returned!r}")
            return frees_space is not None and bool(frees_space(command))
        except DomainError as error:
            raise CommandRefused(*parts_of(error)) from error
        except Exception as error:  # a faulty check must not let the command pass
            raise self._check_failed(client, command, Failure()) from error

    def query(self, client: Principal, data: bytes, *, timeout: float, on_part: object = None) -> Deferred[bytes]:
        """Answer an encoded query from this node's state; fires with its encoded result, which is never in parts."""
        return self._ask(client, data, lambda query: self._node.serving.query_encoded(query, timeout))

    def wait(self, client: Principal, data: bytes) -> Deferred[bytes]:
        """Wait until an encoded query is true in this node's state; fires with its encoded result."""
        return self._ask(client, data, self._node.serving.wait_encoded)

    def _ask(self, client: Principal, data: bytes, ask: Callable[[Any], Deferred[bytes]]) -> Deferred[bytes]:
        try:
            need(client, Right.READ, "send queries")
            return ask(self._decode(self._types.client_query_codec.decode, data, "query"))
        except ConsensusError as error:
            return fail(error)

    def _decode(self, decode: Callable[[bytes], Any], data: bytes, what: str) -> Any:
        """Decode a call. A member that does not know one of a class sends the client to the leader, which may."""
        try:
            return decode(data)
        except ConversionError as error:
            if (unknown := self._types.unknown_call(data, error)) is None:
                raise
            raise self._node.serving.redirection() or unknown from None
        except Exception as error:  # the codecs are made for data that one of them has encoded
            raise ConversionError(what, "declared", describe(error)) from error

    def _check_failed(self, client: Principal, call: Any, failure: Failure) -> RequestRefused:
        """Log an exception of the application, and return the error for the client."""
        assert failure.value is not None
        name = type(call).__qualname__ if self._application.description is None else call.name
        message = f"the check of {name} has failed with {describe(failure.value)}"
        self._failures.log(
            "A call of client {client} is refused, because {problem}",
            client=client.name,
            problem=message,
            log_failure=failure,
        )
        return RequestRefused("check_failed", message)


def need(client: Principal, right: Right, action: str) -> None:
    """Refuse a client that lacks a right for all keys."""
    if not client.may(right):
        message = f'the client {client.name} may not {action}; that needs {right.value} = [""]'
        raise RequestRefused("forbidden", message, {"right": right.value})
