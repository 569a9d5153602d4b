"""Finds the leader, and sends each request until it is answered, to one member after the other if necessary."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from ..errors import (
    ClientClosed,
    ClusterUnreachable,
    ConsensusError,
    NotLeader,
    OutcomeUnknown,
    PeerUnreachable,
    RequestRefused,
    ResultUnavailable,
    WrongCluster,
)
from ..web import base_url, ready_url
from ._caller import BrokenOff, Caller, Request, reply_margin
from ._responses import Answer

__all__ = ["STATUS", "Members", "Retry"]

_SILENCE: Final = 3.0
"""Seconds of silence after which the first attempt ends, and the next member is asked."""
_FIRST_PAUSE: Final = 0.05
_LONGEST_PAUSE: Final = 0.5
"""Seconds between two rounds in which no member could help. An election takes a few of these."""
_AVOIDED: Final = 5.0
"""Seconds for which a member that has not answered is asked only if no other one is left."""
_LOOK_EVERY: Final = 10.0
"""Seconds after which the next request leads to another look for the leader."""
_AGAIN: Final = frozenset({421, 429, 502, 503, 504})
"""Statuses after which another attempt may succeed."""
STATUS: Final = Request("GET", "/v1/status")


class Retry(Enum):
    """When a request may be sent again."""

    ALWAYS = "it changes nothing, or may happen twice"
    IN_SESSION = "the cluster recognises a repetition"
    UNLESS_DONE = "only if the attempt before has certainly done nothing"
    NEVER = "one attempt at each member is enough"


class Members:
    """The members that a client knows, and which of them it asks.

    Requests go to one member, the leader as soon as it is found. If that member does not answer, or cannot help, they
    go to the next one.

    A learned address can lead anywhere: ``127.0.0.1`` on the nodes' machine is not this one. So until the cluster's id
    is known, only the status is requested, and only from the given addresses. Every later request names the id.

    :param addresses: those that the user has given, as ``host:port`` or URLs.
    :param scheme: ``http`` or ``https``, for addresses that are no URLs.
    :param discover: whether to ask other members than these.
    :raises ValueError: if an address is invalid, or there is none.
    """

    def __init__(
        self, caller: Caller, clock: IReactorTime, addresses: Iterable[str], scheme: str, discover: bool
    ) -> None:
        self._caller = caller
        self._clock = clock
        self._scheme = scheme
        self._given = [ready_url(base_url(each, scheme)).to_text().rstrip("/") for each in addresses]
        if not self._given:
            raise ValueError("a client needs the address of at least one member")
        self._learned: list[str] = []
        self._current = self._given[0]
        self._silent: dict[str, float] = {}
        """The members that have not answered, and until when they are asked last."""
        self._silence = _SILENCE
        """Seconds of silence that end a first attempt; more while the cluster is slow."""
        self._probes: dict[tuple[str, float], list[Deferred[Answer]]] = {}
        """Those who wait for the status of the same member, and allow the same silence, share one request."""
        self._discover = discover
        self._next_look = 0.0

    async def ask(
        self, request: Request, timeout: float, retry: Retry, take: Callable[[bytes], object] | None = None
    ) -> Answer:
        """Send a request until it succeeds, is refused, or the time is over.

        :param take: see :meth:`Caller.call`. With it, ``timeout`` limits only the silence of the response.
        :raises ConsensusError: the last error. It is :exc:`OutcomeUnknown` if one of the attempts may have changed
            something.
        """
        end = self._clock.seconds() + timeout
        # A write that is sent at the last moment would only turn a definite failure into an unknown outcome.
        last_start = end - reply_margin(timeout)
        attempts = _Attempts(retry, self._silence)
        pause = _FIRST_PAUSE
        tried: set[str] = set()
        while True:
            if self._caller.closed:
                raise attempts.error(ClientClosed())
            began = self._clock.seconds()
            url, *others = [each for each in self._order() if each not in tried] or [""]
            if not url and attempts.foreign.issuperset(self._given):
                raise attempts.error(WrongCluster(self._caller.cluster_id))
            if not url and retry is not Retry.NEVER and last_start - began > max(pause, attempts.wait):
                await self._caller.pause(max(pause, attempts.wait))
                pause = min(2 * pause, _LONGEST_PAUSE)
                tried.clear()
                continue
            if not url or began >= last_start:
                raise attempts.error()
            tried.add(url)
            if retry is Retry.NEVER and not others:
                attempts.silence = timeout  # there is no other attempt to save time for
            try:
                answer = await self._attempt(url, request, attempts, end, take)
            except BrokenOff:
                raise
            except PeerUnreachable as error:
                self._avoid(url)
                attempts.unanswered(url, error)
                continue
            finally:
                # A cluster that is only slow needs more than this attempt has had.
                allowed = max(_SILENCE, 2 * (self._clock.seconds() - began))
                attempts.silence = max(attempts.silence, allowed)
            self._silent.pop(url, None)
            if answer.status not in _AGAIN:
                # Another request may have found the leader meanwhile.
                if self._current in tried or self._current in self._silent:
                    self._current = url
                self._follow()
            if answer.status < 300:
                if request.waits and not request.is_long:
                    self._silence = allowed
                return answer
            self._redirect(url, attempts.refused(url, answer))

    async def _attempt(
        self, url: str, request: Request, attempts: _Attempts, end: float, take: Callable[[bytes], object] | None
    ) -> Answer:
        """Send a request to one member. The result is the response to its status, if that is an error."""
        attempts.is_probing = True
        silence = attempts.silence
        # The silence of a long request says nothing, so it only goes to a member that has just responded.
        if request is STATUS or request.is_long or not self._caller.cluster_id:
            status = await self._probe(url, silence, end - self._clock.seconds())
            if request is STATUS or status.status != 200:
                return status
            if not self._caller.cluster_id:
                raise PeerUnreachable(url, "the node belongs to no cluster yet", sent=False)
            silence = math.inf if request.is_long else max(silence, 2 * _SILENCE)
        attempts.is_probing = False
        left = max(0.0, end - self._clock.seconds())
        silence = min(silence, left)
        return await self._caller.call(url, request.limited(silence), silence, math.inf if take else left, take)

    def _probe(self, url: str, silence: float, timeout: float) -> Deferred[Answer]:
        """Request a member's status, and take the cluster's id from it unless that is known."""

        def check(answer: Answer) -> Answer:
            if answer.status == 200:
                try:
                    found = bytes.fromhex(answer.json["cluster_id"]).hex()
                except (ValueError, LookupError, TypeError, RecursionError):
                    raise PeerUnreachable(url, "the answer was not from a node", sent=False) from None
                self._caller.cluster_id = self._caller.cluster_id or found
            return answer

        def share(result: Answer | Failure) -> None:
            for each in self._probes.pop((url, silence)):
                if not each.called:
                    each.callback(result)

        def late(_result: object, seconds: float) -> Answer:
            raise PeerUnreachable(url, f"no answer within {round(seconds, 1):g} s", sent=False)

        status: Deferred[Answer] = Deferred().addTimeout(timeout, self._clock, late)
        waiting = self._probes.setdefault((url, silence), [])
        waiting.append(status)
        if len(waiting) == 1:
            _ = self._caller.call(url, STATUS, silence).addCallback(check).addBoth(share)
        return status

    def _avoid(self, url: str) -> None:
        self._silent[url] = self._clock.seconds() + _AVOIDED

    def _order(self) -> list[str]:
        """Return the members to ask, the best one first."""
        now = self._clock.seconds()
        known = list(dict.fromkeys((self._current, *self._given, *self._learned)))
        return [each for each in known if self._silent.get(each, now) <= now] or known

    def _redirect(self, url: str, error: ConsensusError) -> None:
        """Ask the leader from now on, if a node that does not forward has named it. Avoid other clusters."""
        if isinstance(error, WrongCluster):
            self._avoid(url)
        elif isinstance(error, NotLeader) and error.leader_client_address and self._discover:
            self._current = self._url(error.leader_client_address)

    def _url(self, address: str) -> str:
        return f"{self._scheme}://{address}"

    # The leader

    def _follow(self) -> None:
        """Look for the leader in the background, if it is time to.

        Every member forwards what only the leader can do, so nothing has to wait for this.
        """
        now = self._clock.seconds()
        if self._discover and self._caller.cluster_id and now >= self._next_look:
            self._next_look = now + _LOOK_EVERY
            # No response, or one that comes from another kind of server.
            ignored = PeerUnreachable, ValueError, LookupError, TypeError
            _ = Deferred.fromCoroutine(self._look()).addErrback(lambda failure: failure.trap(*ignored))

    async def _look(self) -> None:
        status = await self._status(self._current)
        found = [self._url(each["client_address"]) for each in status["members"] if each["client_address"]]
        self._learned = found or self._learned
        leader = self._url(status["leader_client_address"] or "")
        # This client may not reach a member where the others tell their clients to go.
        if leader in self._learned and leader != self._current and (await self._status(leader))["role"] == "leader":
            self._current = leader

    async def _status(self, url: str) -> Any:
        answer = await self._caller.call(url, STATUS, _SILENCE, _LOOK_EVERY)
        return answer.json if answer.status == 200 else {"members": [], "leader_client_address": "", "role": ""}


class _Attempts:
    """What is known of the attempts of a request so far."""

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
        self._doubt = ""
        """Why an attempt may have changed something; empty if none has."""
        self.wait = 0.0
        """Seconds that an overloaded member has asked for."""

    def unanswered(self, url: str, error: PeerUnreachable) -> None:
        """Note that a member did not answer."""
        self._reasons[url] = error.reason
        if error.sent:
            self._may_have_happened(str(error))

    def refused(self, url: str, answer: Answer) -> ConsensusError:
        """Note an error, and return it.

        :raises ConsensusError: if no other attempt makes sense.
        """
        error = answer.error()
        if error is None:
            # This comes from a proxy or from another server.
            unknown = PeerUnreachable(url, f"the answer was {answer.status}, and not from a node", answer.status >= 500)
            self.unanswered(url, unknown)
            return unknown
        if isinstance(error, WrongCluster):
            self.foreign.add(url)
            self._reasons[url] = str(error)
            return error
        if isinstance(error, RequestRefused) and answer.status == 503:
            self._reasons[url] = error.message  # the node has just started, for example
        else:
            self._last = error
        self.wait = answer.retry_after if answer.status == 429 else 0.0
        if isinstance(error, ResultUnavailable):
            raise error
        if error.may_have_happened:
            self._may_have_happened(error.reason if isinstance(error, OutcomeUnknown) else str(error))
        if answer.status not in _AGAIN or (answer.status == 421 and not isinstance(error, NotLeader)):
            raise self.error()
        return error

    def _may_have_happened(self, reason: str) -> None:
        if not self.is_probing and self._retry not in (Retry.ALWAYS, Retry.NEVER):
            self._doubt = reason
            if self._retry is Retry.UNLESS_DONE:
                raise self.error()

    def error(self, cause: ConsensusError | None = None) -> ConsensusError:
        """Return the error with which the request fails.

        :param cause: why there is no further attempt, if that says more than the last one.
        """
        last = cause or self._last
        if self._doubt:
            told = last is None or last.may_have_happened or self._doubt.endswith(str(last))
            return OutcomeUnknown(self._doubt + ("" if told else f"; a repetition ended with: {last}"))
        return last or ClusterUnreachable(self._reasons)
