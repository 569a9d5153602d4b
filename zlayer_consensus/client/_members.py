"""Finds the leader, and retries each request on one member after another until it gets a response."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Any, Final

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from .._http import base_url, ready_url
from ..errors import (
    ClientClosed,
    ClusterUnreachable,
    CommandRefused,
    ConsensusError,
    DeadlineExceeded,
    DomainError,
    NotLeader,
    OutcomeUnknown,
    PeerUnreachable,
    RequestRefused,
    ResultUnavailable,
    WrongCluster,
)
from ._batches import BATCH_BYTES, CallQueue
from ._caller import Caller, Request, ResponseTruncated, reply_margin
from ._responses import Response
from ._retries import RETRY_STATUSES, SILENCE_TIMEOUT, pauses
from ._waiting import Slots

_AVOID_SECONDS: Final = 5.0
"""Seconds for which an unresponsive member is used only as a last resort."""
_DISCOVERY_INTERVAL: Final = 10.0
"""Seconds after which the next request triggers leader discovery again."""
STATUS: Final = Request("GET", "/v1/status")


class Retry(Enum):
    """When a request may be sent again."""

    ALWAYS = "it changes nothing, or may happen twice"
    IN_SESSION = "the cluster recognises a repetition"
    UNLESS_DONE = "only if the attempt before has certainly done nothing"
    NEVER = "one attempt at each member is enough"


class Members:
    """The members that a client knows, and the choice among them.

    Requests go to one member: the leader, once it is known. If that member does not respond or cannot serve a request,
    the next one is tried.

    A learned address can lead anywhere: ``127.0.0.1`` on the nodes' machine is not this one. So until the cluster's id
    is known, only the status is requested, and only from the given addresses. Every later request names the id.

    :param addresses: the addresses given by the user, as ``host:port`` or URLs.
    :param scheme: ``http`` or ``https``, for addresses that are not URLs.
    :param discover: whether to use discovered members as well.
    :raises ValueError: if an address is invalid, or there is none.
    """

    def __init__(
        self, caller: Caller, clock: IReactorTime, addresses: Iterable[str], scheme: str, discover: bool
    ) -> None:
        self.caller = caller
        self._clock = clock
        self._scheme = scheme
        self._given = [ready_url(base_url(each, scheme)).to_text().rstrip("/") for each in addresses]
        if not self._given:
            raise ValueError("a client needs the address of at least one member")
        self._learned: list[str] = []
        self._current = self._given[0]
        self._silent: dict[str, float] = {}
        """Unresponsive members, and the time until which each is avoided."""
        self._silence = SILENCE_TIMEOUT
        """Seconds of silence that end a first attempt; more while the cluster is slow."""
        self._probes: dict[tuple[str, float], list[Deferred[Response]]] = {}
        """Concurrent status requests with the same member and silence timeout share one HTTP request."""
        self._queues: dict[tuple[str, int], CallQueue] = {}
        """By member and seconds of silence, so that a retry that gets more time does not delay first attempts."""
        self._discover = discover
        self._next_discovery = 0.0

    def only(self, address: str) -> Members:
        """Return a choice of just one member, with the same connections."""
        return Members(self.caller, self._clock, [address], self._scheme, discover=False)

    async def send(
        self, request: Request, timeout: float, retry: Retry, on_chunk: Callable[[bytes], object] | None = None
    ) -> Response:
        """Send a request until it succeeds, is refused, or times out.

        :param on_chunk: see :meth:`Caller.call`. With it, ``timeout`` limits only the silence of the response.
        :raises ConsensusError: the last error. It is :exc:`OutcomeUnknown` if one of the attempts may have changed
            something, and :exc:`DeadlineExceeded` if other requests have occupied all connections.
        """
        if request.stream is not None:  # watches have limits of their own
            return await self._send(request, timeout, retry, on_chunk)

        def timed_out(_result: object, _seconds: float) -> None:
            raise DeadlineExceeded("the wait for other calls of this client", timeout)

        slots = self.caller.slots_for(request)
        turn, left = slots.acquire(), timeout
        if not turn.called:
            end = self._clock.seconds() + timeout
            await turn.addTimeout(max(0.0, timeout - reply_margin(timeout)), self._clock, timed_out)
            left = end - self._clock.seconds()
        try:
            return await self._send(request, left, retry, on_chunk)
        finally:
            slots.release()

    async def _send(
        self, request: Request, timeout: float, retry: Retry, on_chunk: Callable[[bytes], object] | None
    ) -> Response:
        end = self._clock.seconds() + timeout
        # A write that is sent at the last moment would only turn a definite failure into an unknown outcome.
        last_start = end - reply_margin(timeout)
        attempts = _Attempts(retry, request.silence or self._silence)
        delays = pauses()
        pause = next(delays)
        tried: set[str] = set()
        while True:
            if self.caller.closed:
                raise attempts.error(ClientClosed())
            started = self._clock.seconds()
            url, *others = [each for each in self._order() if each not in tried] or [""]
            if not url and attempts.foreign.issuperset(self._given):
                raise attempts.error(WrongCluster(self.caller.cluster_id))
            if not url and retry is not Retry.NEVER and last_start - started > max(pause, attempts.wait):
                await self.caller.pause(max(pause, attempts.wait))
                pause = next(delays)
                tried.clear()
                continue
            if not url or started >= last_start:
                raise attempts.error()
            tried.add(url)
            if retry is Retry.NEVER and not others:
                attempts.silence = timeout  # no later attempt needs the time
            try:
                response = await self._attempt(url, request, attempts, end, on_chunk)
            except ResponseTruncated:
                raise
            except DeadlineExceeded as error:
                raise attempts.error(error) from None
            except PeerUnreachable as error:
                self.avoid(url)
                attempts.unreachable(url, error)
                continue
            finally:
                # If the cluster is merely slow, the next attempt needs more time than this one had.
                allowed = max(request.silence or SILENCE_TIMEOUT, 2 * (self._clock.seconds() - started))
                attempts.silence = max(attempts.silence, allowed)
            self._silent.pop(url, None)
            if response.status not in RETRY_STATUSES:
                # Another request may have found the leader meanwhile.
                if self._current in tried or self._current in self._silent:
                    self._current = url
                self._follow()
            if response.status < 300:
                if request.waits and not request.is_long and not request.silence:
                    self._silence = allowed
                return response
            self._redirect(url, attempts.refused(url, response))

    async def _attempt(
        self, url: str, request: Request, attempts: _Attempts, end: float, on_chunk: Callable[[bytes], object] | None
    ) -> Response:
        """Send a request to one member. If a preceding status probe returns an error, return that response."""
        attempts.is_probing = True
        silence = attempts.silence
        # Silence during a long request does not indicate a failure, so check first that the member responds.
        if request is STATUS or request.is_long or not self.caller.cluster_id:
            status = await self._probe(url, silence, end - self._clock.seconds())
            if request is STATUS or status.status != 200:
                return status
            if not self.caller.cluster_id:
                raise PeerUnreachable(url, "the node belongs to no cluster yet", sent=False)
            silence = math.inf if request.is_long else max(silence, 2 * SILENCE_TIMEOUT)
        attempts.is_probing = False
        left = max(0.0, end - self._clock.seconds())
        if request.call is not None:
            return await self._queue(url, request, silence).call(request, left)
        silence = min(silence, left)
        return await self.caller.call(url, request.limited(silence), silence, math.inf if on_chunk else left, on_chunk)

    def _queue(self, url: str, request: Request, silence: float) -> CallQueue:
        """Return the queue for a call. A keepalive, which has a slot already, and a large call get their own."""
        caller, key = self.caller, (url, round(silence))
        if request.silence:
            return CallQueue(caller, self._clock, url, silence, Slots(1))
        if len(request.body or b"") >= BATCH_BYTES:
            return CallQueue(caller, self._clock, url, silence, caller.request_slots)
        if key not in self._queues:
            self._queues[key] = CallQueue(caller, self._clock, *key, caller.request_slots)
        return self._queues[key]

    def _probe(self, url: str, silence: float, timeout: float) -> Deferred[Response]:
        """Request a member's status, and take the cluster's id from it unless that is known."""

        def check(response: Response) -> Response:
            if response.status == 200:
                try:
                    found = bytes.fromhex(response.json["cluster_id"]).hex()
                except (ValueError, LookupError, TypeError, RecursionError):
                    raise PeerUnreachable(url, "the response was not from a node", sent=False) from None
                self.caller.cluster_id = self.caller.cluster_id or found
            return response

        def share(result: Response | Failure) -> None:
            for each in self._probes.pop((url, silence)):
                if not each.called:
                    each.callback(result)

        def timed_out(_result: object, seconds: float) -> Response:
            raise PeerUnreachable(url, f"no response within {round(seconds, 1):g} s", sent=False)

        status: Deferred[Response] = Deferred().addTimeout(timeout, self._clock, timed_out)
        waiting = self._probes.setdefault((url, silence), [])
        waiting.append(status)
        if len(waiting) == 1:
            _ = maybeDeferred(self.caller.call, url, STATUS, silence).addCallback(check).addBoth(share)
        return status

    def avoid(self, url: str) -> None:
        """Use a member only as a last resort for a while."""
        self._silent[url] = self._clock.seconds() + _AVOID_SECONDS
        if url == self._current:
            self._next_discovery = 0.0  # it may have been the leader

    def _order(self) -> list[str]:
        """Return the members to ask, the best one first."""
        now = self._clock.seconds()
        known = list(dict.fromkeys((self._current, *self._given, *self._learned)))
        return [each for each in known if self._silent.get(each, now) <= now] or known

    def _redirect(self, url: str, error: ConsensusError) -> None:
        """Switch to the leader that a non-forwarding node has named, and avoid nodes of other clusters."""
        if isinstance(error, WrongCluster):
            self.avoid(url)
        elif isinstance(error, NotLeader) and error.leader_client_address and self._discover:
            self._current = self._url(error.leader_client_address)

    def _url(self, address: str) -> str:
        return f"{self._scheme}://{address}"

    # The leader

    def _follow(self) -> None:
        """Start leader discovery in the background if it is due.

        Every member forwards requests to the leader, so no request has to wait for this.
        """
        now = self._clock.seconds()
        if self._discover and self.caller.cluster_id and now >= self._next_discovery:
            self._next_discovery = now + _DISCOVERY_INTERVAL
            # No response, or one that comes from another kind of server.
            ignored = PeerUnreachable, ValueError, LookupError, TypeError
            _ = Deferred.fromCoroutine(self._discover_leader()).addErrback(lambda failure: failure.trap(*ignored))

    async def _discover_leader(self) -> None:
        status = await self._status(self._current)
        found = [self._url(each["client_address"]) for each in status["members"] if each["client_address"]]
        self._learned = found or self._learned
        leader = self._url(status["leader_client_address"] or "")
        # The leader's advertised address may be unreachable from this client, so try it before switching.
        if leader in self._learned and leader != self._current and (await self._status(leader))["role"] == "leader":
            self._current = leader

    async def _status(self, url: str) -> Any:
        response = await self.caller.call(url, STATUS, SILENCE_TIMEOUT, _DISCOVERY_INTERVAL)
        return response.json if response.status == 200 else {"members": [], "leader_client_address": "", "role": ""}


class _Attempts:
    """The outcome of a request's attempts so far."""

    def __init__(self, retry: Retry, silence: float) -> None:
        self.silence = silence
        """Seconds of silence that end the next attempt."""
        self.is_probing = False
        """Whether the last attempt has only requested the status."""
        self.foreign: set[str] = set()
        """The addresses that lead to another cluster."""
        self._retry = retry
        self._reasons: dict[str, str] = {}
        self._last: ConsensusError | None = None
        self._unknown_reason = ""
        """Why an attempt may have changed something; empty if none has."""
        self.wait = 0.0
        """Seconds to wait, from the Retry-After header of an overloaded member."""

    def unreachable(self, url: str, error: PeerUnreachable) -> None:
        """Record that a member did not respond."""
        self._reasons[url] = error.reason
        if self.is_probing and url.startswith("http:") and error.reason.startswith("ConnectionDone"):
            self._reasons[url] += " (does the node expect TLS?)"
        if error.sent:
            self._may_have_happened(str(error))

    def refused(self, url: str, response: Response) -> ConsensusError:
        """Record the error in a response, and return it.

        :raises ConsensusError: if the request must not be retried.
        """
        error = response.error()
        if error is None:
            # This comes from a proxy or from another server.
            reason = f"the response had status {response.status}, and was not from a node"
            unknown = PeerUnreachable(url, reason, response.status >= 500)
            self.unreachable(url, unknown)
            return unknown
        if isinstance(error, WrongCluster):
            self.foreign.add(url)
            self._reasons[url] = str(error)
            return error
        if isinstance(error, RequestRefused) and response.status == 503:
            self._reasons[url] = error.message  # the node has just started, for example
        else:
            self._last = error
        self.wait = response.retry_after if response.status == 429 else 0.0
        if isinstance(error, DomainError | ResultUnavailable) and not isinstance(error, CommandRefused):
            # This is the command's result, whichever attempt has applied it.
            raise error
        if error.may_have_happened:
            self._may_have_happened(error.reason if isinstance(error, OutcomeUnknown) else str(error))
        if response.status not in RETRY_STATUSES or (response.status == 421 and not isinstance(error, NotLeader)):
            raise self.error()
        return error

    def _may_have_happened(self, reason: str) -> None:
        if not self.is_probing and self._retry not in (Retry.ALWAYS, Retry.NEVER):
            self._unknown_reason = reason
            if self._retry is Retry.UNLESS_DONE:
                raise self.error()

    def error(self, cause: ConsensusError | None = None) -> ConsensusError:
        """Return the error with which the request fails.

        :param cause: why there is no further attempt, if that is more informative than the last error.
        """
        last = cause or self._last
        if self._unknown_reason:
            included = last is None or last.may_have_happened or self._unknown_reason.endswith(str(last))
            return OutcomeUnknown(self._unknown_reason + ("" if included else f"; a repetition ended with: {last}"))
        return last or ClusterUnreachable(self._reasons)
