"""Exponential back-off."""

from __future__ import annotations

from itertools import islice

from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus._util.backoff import backoff


class BackoffTests(SynchronousTestCase):
    def test_delay_doubles_up_to_the_maximum(self) -> None:
        self.assertEqual(list(islice(backoff(1, 5), 5)), [1, 2, 4, 5, 5])
