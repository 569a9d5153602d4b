"""Settings with which a cluster cannot work are refused."""

from __future__ import annotations

from typing import Any
from unittest import TestCase

from zlayer_consensus import ConsensusConfig
from zlayer_consensus.errors import ConfigError


class ConsensusConfigTests(TestCase):
    def assert_refused(self, **setting: Any) -> None:
        """Assert that one setting is refused, with an error that names it."""
        (name,) = setting
        with self.assertRaisesRegex(ConfigError, name):
            ConsensusConfig(**setting)

    def test_value_out_of_range_or_of_another_type_is_refused(self) -> None:
        self.assert_refused(max_payload_entries=0)
        self.assert_refused(enable_prevote="no")

    def test_election_timeouts_that_leave_no_room_for_a_random_choice_are_refused(self) -> None:
        self.assert_refused(election_timeout_max_ms=ConsensusConfig().election_timeout_min_ms)

    def test_heartbeat_interval_at_which_one_lost_heartbeat_causes_an_election_is_refused(self) -> None:
        self.assert_refused(heartbeat_interval_ms=ConsensusConfig().election_timeout_min_ms - 1)

    def test_limit_on_pending_bytes_that_the_largest_proposal_exceeds_is_refused(self) -> None:
        self.assert_refused(max_pending_bytes=ConsensusConfig().max_proposal_bytes - 1)
