"""Tests for batching calls into one request. Each call keeps its own result, error and timeout, and is applied once."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, gatherResults

from tests.kits.applications.keys import Delete
from tests.kits.web.three_nodes import KeysTestCase, record_requests
from zlayer_consensus.errors import (
    ClientClosed,
    DeadlineExceeded,
    DomainError,
    OutcomeUnknown,
    ProposalTooLarge,
)


class BatchTests(KeysTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.result(self.client.put(b"first", b""))
        self.requests = record_requests(self)

    def sizes(self) -> list[int]:
        return [len(each) for each in self.requests]

    def hold(self, is_held: Callable[[Any], bool]) -> list[Deferred[None]]:
        """Make the first node propose some commands only once a Deferred in the returned list has been fired."""
        held: list[Deferred[None]] = []
        propose = self.home.serving.propose_encoded

        def holding(data: Any, **options: Any) -> Deferred[Any]:
            if not is_held(self.decode(data)):
                return propose(data, **options)
            held.append(Deferred())
            return held[-1].addCallback(lambda _: propose(data, **options))

        self.patch(self.home.serving, "propose_encoded", holding)
        return held

    @pytest.mark.slow
    def test_first_call_is_sent_at_once_and_later_calls_are_batched(self) -> None:
        def refuse_to_delete(command: object) -> None:
            if isinstance(command, Delete):
                raise DomainError("kept")

        self.patch(self, "check_command", refuse_to_delete)
        calls: list[Deferred[Any]] = [self.client.get(b"first")]
        self.assertEqual(self.sizes(), [1])
        calls += [self.client.put(b"a", b""), self.client.get(b"none", stale=True), self.client.delete(b"first")]
        self.assertEqual(self.error(DomainError, calls.pop()).reason, "kept")
        found, put, missing = self.result(gatherResults(calls))
        self.assertEqual((found.key, put, missing, self.sizes()), (b"first", 1, None, [1, 3]))

    @pytest.mark.slow
    def test_hundred_reads_by_twenty_concurrent_callers_need_at_most_eleven_requests(self) -> None:
        async def work() -> None:
            for _ in range(5):
                await self.client.get(b"first")

        self.result(gatherResults([Deferred.fromCoroutine(work()) for _ in range(20)]))
        self.assertLessEqual(len(self.requests), 11)

    @pytest.mark.slow
    def test_slow_call_does_not_delay_its_batch_or_later_calls(self) -> None:
        held = self.hold(lambda command: command.key == b"slow")
        slow = [self.client.put(b"slow", b""), self.client.put(b"slow", b"")]
        self.result(self.client.put(b"fast", b""), 0.2)
        self.assertEqual(self.sizes(), [1, 2])
        self.result(self.client.get(b"fast"), 0.2)
        for each in held:
            each.callback(None)
        self.assertEqual(self.result(gatherResults(slow)), [1, 2])

    @pytest.mark.slow
    def test_timeout_and_cancellation_end_only_their_own_call(self) -> None:
        held = self.hold(lambda _: True)
        first, unsent = self.client.put(b"a", b""), self.client.put(b"unsent", b"")
        short_timeout, cancelled, long_timeout = (self.client.put(b"b", b"", timeout=each) for each in (0.5, 10, 10))
        unsent.cancel()
        self.wait(0.1)
        cancelled.cancel()
        for each in (unsent, cancelled):
            self.failureResultOf(each, CancelledError)
        self.error(OutcomeUnknown, short_timeout, 0.5)
        for proposal in held:
            proposal.callback(None)
        self.result(gatherResults([first, long_timeout]), 0.2)
        self.assertEqual((self.sizes()[:2], self.result(self.other.get(b"unsent"))), ([1, 3], None))

    @pytest.mark.slow
    def test_call_that_times_out_in_the_queue_is_never_sent(self) -> None:
        self.frozen = {self.home.node_id}
        first, late = self.client.get(b"first"), self.client.put(b"late", b"", timeout=0.002)
        self.clock.advance(0.003)
        self.failureResultOf(late, DeadlineExceeded)
        self.result(first)
        self.assertIsNone(self.result(self.other.get(b"late")))

    @pytest.mark.slow
    def test_large_calls_are_not_batched(self) -> None:
        self.frozen = {self.home.node_id}
        calls = [self.client.put(b"a", bytes(size)) for size in (1, 1, 100_000, 1)]
        self.assertEqual([len(each.data) > 100_000 for (each,) in self.requests], [False, True])
        self.result(gatherResults(calls))

    @pytest.mark.slow
    def test_oversized_call_fails_without_affecting_its_batch(self) -> None:
        calls = [self.client.put(b"a", bytes(size)) for size in (1, 1, 3 << 20, 1)]
        self.error(ProposalTooLarge, calls.pop(2))
        versions: list[Any] = self.result(gatherResults(calls))
        self.assertEqual(max(versions), 3)

    def test_only_calls_without_a_reply_are_retried_and_are_sent_unchanged(self) -> None:
        self.delay_results(Delete, 1, count=1)
        calls: list[Deferred[Any]] = [self.client.get(b"a"), self.client.put(b"a", b""), self.client.delete(b"first")]
        self.result(calls[1])
        self.wait(0.1)
        self.cut()
        self.assertEqual(self.result(calls[2]), 1)
        _, (_, deletion), (repeated,) = self.requests
        self.assertEqual(repeated._replace(timeout_ms=0), deletion._replace(timeout_ms=0))

    @pytest.mark.slow
    def test_retry_refused_by_the_command_check_has_unknown_outcome(self) -> None:
        """
        A refusal of the retry is not a definite failure, because the first attempt may still be applied. This holds
        even if the refusal has a reason that ``apply`` could also give.
        """

        def refuse(_command: object) -> None:
            raise DomainError("key_not_found")

        held = self.hold(lambda _: True)
        writing = self.client.put(b"a", b"")
        self.cluster.until(lambda: bool(held))
        self.patch(self, "check_command", refuse)
        self.cut()
        self.assertIn("a repetition ended with", str(self.error(OutcomeUnknown, writing)))

    @pytest.mark.slow
    def test_concurrent_writes_per_session_never_exceed_the_session_window(self) -> None:
        """While one write is pending, its session is used for only 63 more. The other writes still succeed."""
        held = self.hold(lambda command: command.key == b"slow")
        slow = self.client.put(b"slow", b"")
        results = self.result(gatherResults([self.client.put(b"a", b"") for _ in range(600)]), 2)
        self.assertEqual(sorted(results), list(range(1, 601)))
        first, *others = (call for request in self.requests for call in request)
        self.assertEqual(max(each.sequence for each in others if each.session == first.session), first.sequence + 63)
        held[0].callback(None)
        self.assertEqual(self.result(slow), 1)

    @pytest.mark.slow
    def test_queued_calls_are_not_sent_to_a_member_found_unresponsive(self) -> None:
        self.frozen = {self.home.node_id}
        calls = []
        for _ in range(100):  # more requests than the client has connections
            calls.append(self.client.get(b"first"))
            self.clock.advance(0.006)
        self.assertEqual(len(self.requests), 64)
        self.result(gatherResults(calls), 3.5)

    @pytest.mark.slow
    def test_client_can_be_closed_from_the_callback_of_a_batched_call(self) -> None:
        self.hold(lambda command: command.key == b"slow")
        first, slow = self.client.get(b"first"), self.client.put(b"slow", b"")
        self.result(self.client.put(b"a", b"").addCallback(lambda _: self.client.close()))
        self.successResultOf(first)
        self.failureResultOf(slow, OutcomeUnknown)
        self.failureResultOf(self.client.get(b"a"), ClientClosed)
