"""Client sessions: a retried command gets the stored result and is not executed again."""

from __future__ import annotations

from random import Random
from typing import Any, ClassVar

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, NodeTestCase, parts
from zlayer_consensus.errors import (
    ConsensusError,
    ResultUnavailable,
    SessionExpired,
    SessionSequenceReused,
    SessionSequenceStale,
)
from zlayer_consensus.node._state._sessions import SessionLoader, SessionSettings, SessionTable, decode_registration


def loaded(chunks: list[bytes]) -> SessionTable:
    loader = SessionLoader()
    for chunk in chunks:
        assert not loader.done
        loader.feed(chunk)
    assert loader.done and loader.table is not None
    return loader.table


class SessionTableTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.table = SessionTable()
        self.settings = SessionSettings(ttl_ms=1000, max_sessions=3, window=4, reply_bytes=1 << 20)

    def register(self, session: int, time_ms: int = 0, *, is_ordered: bool = False) -> None:
        self.table.register(session, time_ms, self.settings.encode(is_ordered=is_ordered))

    def command(self, session: int, sequence: int, time_ms: int = 0, payload: bytes = b"p") -> Any:
        """Execute a command as the applier does; return ``"new"``, the kept reply, or the error's type."""
        known = self.table.look_up(session, sequence, time_ms, payload)
        if known is None:
            self.table.keep(session, sequence, payload, 100 + sequence, b"reply to %d" % sequence)
            return "new"
        return type(known) if isinstance(known, ConsensusError) else known


class SessionTableTests(SessionTableTestCase):
    def test_retried_command_gets_stored_reply(self) -> None:
        """A command with a known session and sequence number must not be executed again (H-82)."""
        self.register(7)
        self.assertEqual(self.command(7, 1), "new")
        self.assertEqual(self.command(7, 1), b"reply to 1")

    def test_owner_with_many_sessions_evicts_only_its_own_sessions(self) -> None:
        """One client must not push out the sessions of others, even after the table was loaded from a snapshot."""
        self.table.register(1, 0, self.settings.encode("victim"))
        for session in range(2, 20):
            self.table.register(session, session, self.settings.encode("greedy"))
            self.command(2, 1, session)
            self.table = loaded(list(self.table.snapshot(1)))
        owners = {session: owner for session in range(20) if (owner := self.table.owner_of(session))}
        # Session 2 is in use, and 19 is the newest.
        self.assertEqual(owners, {1: "victim", 2: "greedy", 19: "greedy"})

    def test_longest_idle_session_is_evicted_if_all_owners_have_equally_many_sessions(self) -> None:
        for session, owner in enumerate("bcad", 1):
            self.table.register(session, session, self.settings.encode(owner))
            self.command(1, 1, session)
        self.assertEqual([self.table.owner_of(session) for session in range(1, 5)], ["b", None, "a", "d"])

    def test_eviction_among_many_owners_chooses_as_a_search_of_all_owners_does(self) -> None:
        """The choice is replicated state, so it has to be that of every earlier release."""
        settings = self.settings._replace(ttl_ms=1 << 40, max_sessions=150)
        random = Random(1)
        owned: dict[str, dict[int, int]] = {}

        def rank(times: dict[int, int]) -> tuple[int, int, int]:
            oldest = next(iter(times))
            return -len(times), times[oldest], oldest

        now = 0
        for session in range(1, 600):
            now += random.random() < 0.1  # so that many sessions have the same time
            owner = f"owner {random.randrange(random.choice((3, 400)))}"
            owned.setdefault(owner, {})[session] = now
            self.table.register(session, now, settings.encode(owner))
            if session > settings.max_sessions:
                times = min(filter(None, owned.values()), key=rank)
                evicted = next(iter(times))
                del times[evicted]
                self.assertIsNone(self.table.owner_of(evicted))
                self.assertEqual(len(self.table), settings.max_sessions)

            for times in random.choices(list(filter(None, owned.values())), k=random.choice((0, 1, 2, 2, 5, 120))):
                used = random.choice(list(times))
                del times[used]
                times[used] = now
                self.command(used, 1, now)
            if session % 140 == 0:
                self.table = loaded(list(self.table.snapshot()))

    def test_command_with_unknown_session_is_refused_as_expired(self) -> None:
        """Without its session, a retry cannot be told from a new command, so it must not be executed (H-83)."""
        self.assertIs(self.command(7, 1), SessionExpired)
        self.register(7)
        self.assertIs(self.command(8, 1), SessionExpired)

    def test_session_expires_when_idle_for_longer_than_its_ttl(self) -> None:
        """Idle time is measured by the times in the log entries, and each use of a session resets it (H-83)."""
        self.register(7, 0)
        self.register(8, 0)
        ttl = self.settings.ttl_ms
        self.assertEqual(self.command(8, 1, time_ms=600), "new")
        self.assertEqual(self.command(8, 2, time_ms=ttl + 1), "new")
        self.assertIs(self.command(7, 1, time_ms=ttl + 1), SessionExpired)
        self.assertEqual(self.command(8, 3, time_ms=2 * ttl + 1), "new")
        self.assertIs(self.command(8, 4, time_ms=3 * ttl + 2), SessionExpired)

    def test_least_recently_used_session_is_evicted_first(self) -> None:
        """Every replica must evict the same session when the table is full (H-83)."""
        for session in (1, 2, 3):
            self.register(session)
        self.assertEqual(self.command(1, 1), "new")
        self.register(4)
        self.assertIs(self.command(2, 1), SessionExpired)
        self.assertEqual([self.command(session, 2) for session in (1, 3, 4)], ["new"] * 3)
        self.assertEqual(len(self.table), 3)

    def test_use_of_a_session_counts_although_no_time_has_passed_since_its_last_use(self) -> None:
        self.register(1)
        for session in range(2, 6):
            self.assertEqual(self.command(1, session), "new")
            self.register(session)

    def test_session_expires_although_too_many_have_expired_to_remove_them_at_once(self) -> None:
        self.settings = self.settings._replace(max_sessions=100)
        for session in range(1, 101):
            self.register(session)
        self.assertIs(self.command(100, 1, time_ms=self.settings.ttl_ms + 1), SessionExpired)

    def test_replica_loaded_from_a_snapshot_removes_expired_sessions_at_the_same_entries(self) -> None:
        self.settings = self.settings._replace(max_sessions=100)
        for session in range(1, 100):
            self.register(session)
        self.register(100, 500)

        later = self.settings.ttl_ms + 1
        replica = loaded(list(self.table.snapshot()))
        for sequence in (1, 2):
            replica = loaded(list(replica.snapshot()))
            for table in (self.table, replica):
                self.assertIsNone(table.look_up(100, sequence, later, b"p"))
        self.assertEqual(len(replica), len(self.table))

    def test_unused_duplicate_session_expires_and_used_one_stays(self) -> None:
        """A retried registration leaves a session that no client uses (H-86)."""
        self.register(7, 0)
        self.register(8, 0)
        self.assertEqual([self.command(8, n, time_ms=500 * n) for n in range(1, 4)], ["new"] * 3)
        self.assertEqual(len(self.table), 1)
        self.assertIs(self.command(7, 1, time_ms=1500), SessionExpired)

    def test_sequence_numbers_within_window_may_arrive_in_any_order(self) -> None:
        """A client may have several commands in flight (H-84)."""
        self.register(7)
        self.assertEqual([self.command(7, n) for n in (3, 1, 4, 2)], ["new"] * 4)
        self.assertEqual([self.command(7, n) for n in (1, 2, 3, 4)], [b"reply to %d" % n for n in (1, 2, 3, 4)])

    def test_sequence_number_below_window_is_refused_as_stale(self) -> None:
        """The reply to such an old command is gone, and the command must not be executed a second time (H-84)."""
        self.register(7)
        for n in range(1, 7):
            self.assertEqual(self.command(7, n), "new")
        self.assertIs(self.command(7, 2), SessionSequenceStale)
        self.assertEqual(self.command(7, 3), b"reply to 3")
        error = self.table.look_up(7, 1, 0, b"p")
        assert isinstance(error, SessionSequenceStale)
        self.assertEqual(error.oldest, 3)
        self.assertEqual(self.command(7, 1000), "new")
        self.assertIs(self.command(7, 6), SessionSequenceStale)

    def test_larger_window_does_not_revive_stale_sequence_numbers(self) -> None:
        """The settings of a newer leader must not make an old command look new (H-84)."""
        self.register(7)
        for n in range(1, 7):
            self.command(7, n)
        self.settings = SessionSettings(ttl_ms=1000, max_sessions=3, window=100, reply_bytes=1 << 20)
        self.register(8)
        self.assertIs(self.command(7, 2), SessionSequenceStale)
        self.assertEqual(self.command(7, 7), "new")

    def test_reused_sequence_number_with_another_payload_is_refused(self) -> None:
        """Returning the stored reply would hide the client's mistake (H-85)."""
        self.register(7)
        self.command(7, 1, payload=b"one")
        self.assertIs(self.command(7, 1, payload=b"other"), SessionSequenceReused)
        self.assertEqual(self.command(7, 1, payload=b"one"), b"reply to 1")

    def test_largest_stored_replies_are_dropped_at_the_memory_limit(self) -> None:
        """The sessions, and the fact that each command was applied, are kept (H-84)."""
        self.settings = SessionSettings(ttl_ms=1000, max_sessions=3, window=100, reply_bytes=1000)
        self.register(7)
        self.register(8)
        sizes = [(7, 1, 300), (8, 1, 500), (7, 2, 60), (8, 2, 400), (7, 3, 200), (8, 3, 2000), (7, 4, 64)]
        for session, sequence, size in sizes:
            self.assertIsNone(self.table.look_up(session, sequence, 0, b"p"))
            self.table.keep(session, sequence, b"p", 100 * session + sequence, bytes(size))
        kept = {}
        for session, sequence, _ in sizes:
            reply = self.table.look_up(session, sequence, 0, b"p")
            if isinstance(reply, ResultUnavailable):
                self.assertEqual(reply.index, 100 * session + sequence)
                self.assertTrue(reply.may_have_happened)
            else:
                assert isinstance(reply, bytes)
                kept[session, sequence] = len(reply)
        self.assertEqual(kept, {(7, 1): 300, (7, 2): 60, (8, 2): 400, (7, 3): 200, (7, 4): 64})
        self.assertIs(self.command(8, 1, payload=b"other"), SessionSequenceReused)

    def test_all_replicas_drop_the_same_stored_replies(self) -> None:
        """Replicas must answer retries alike, even if some were loaded from a snapshot and sessions expire."""
        random = Random(5)
        self.settings = SessionSettings(ttl_ms=1000, max_sessions=30, window=5, reply_bytes=5000)
        replicas, now, sessions, total = [self.table], 0, [1], 0
        self.register(1)
        for index in range(2, 3000):
            now += random.choice((0, 1, 10))
            if random.random() < 0.05:
                sessions.append(index)
                for table in replicas:
                    table.register(index, now, self.settings.encode())
            session, sequence = random.choice(sessions[-40:]), random.randint(1, 30)
            reply = bytes(random.choice((10, 100, 100, 1000, 7000)))
            results = [table.look_up(session, sequence, now, b"p") for table in replicas]
            self.assertEqual(len({repr(each) for each in results}), 1)
            if results[0] is None:
                for table in replicas:
                    table.keep(session, sequence, b"p", index, reply)
            if index % 500 == 0:
                replicas.append(loaded(list(replicas[0].snapshot())))
                chunks = [list(table.snapshot()) for table in replicas]
                self.assertEqual(chunks, chunks[:1] * len(replicas))
                total = max(total, len(b"".join(chunks[0])))
        # Beside reply_bytes, each of 30 sessions may take 20 bytes, and 100 for each of the 5 slots of its window.
        self.assertLess(total, 5000 + 30 * (5 * 100 + 20))

    def test_snapshot_ignores_changes_made_while_it_is_written(self) -> None:
        """The saved session table must match the state at the snapshot's index (H-82)."""
        self.register(1)
        self.register(2)
        self.command(1, 1)
        chunks = self.table.snapshot()
        first = next(chunks)
        self.command(1, 2)
        self.register(3)
        self.register(4)
        copy = loaded([first, *chunks])
        self.assertEqual(len(copy), 2)
        self.assertEqual(copy.look_up(1, 1, 0, b"p"), b"reply to 1")
        self.assertIsNone(copy.look_up(1, 2, 0, b"p"))
        self.assertEqual(self.command(1, 2), b"reply to 2")

    def test_snapshot_keeps_a_reply_that_is_dropped_while_it_is_written(self) -> None:
        self.settings = self.settings._replace(reply_bytes=1000)
        self.register(1)
        self.register(2)
        self.table.keep(1, 1, b"p", 3, bytes(900))
        chunks = self.table.snapshot()
        self.assertIsNone(self.table.look_up(2, 1, 0, b"p"))
        self.table.keep(2, 1, b"p", 4, bytes(200))
        self.assertEqual(loaded(list(chunks)).look_up(1, 1, 0, b"p"), bytes(900))
        self.assertIs(self.command(1, 1), ResultUnavailable)

    def test_session_table_survives_a_snapshot_round_trip(self) -> None:
        """The snapshot keeps order of use, window positions and settings, in chunks of bounded size (H-82, H-84)."""
        self.settings = SessionSettings(ttl_ms=1000, max_sessions=1000, window=50, reply_bytes=2 << 20)
        for session in range(1, 400):
            self.register(session, session)
        for n in range(1, 61):
            self.table.look_up(5, n, 500, b"p")
            self.table.keep(5, n, b"p", n, bytes(20_000))
        chunks = list(self.table.snapshot())
        self.assertGreater(len(chunks), 10)
        self.assertLess(max(map(len, chunks)), 100_000)
        copy = loaded(chunks)
        self.assertEqual(list(copy.snapshot()), chunks)
        # The window has the last 50 of the 60 sequence numbers.
        self.assertIsInstance(copy.look_up(5, 10, 500, b"p"), SessionSequenceStale)
        self.assertEqual(copy.look_up(5, 11, 500, b"p"), bytes(20_000))

    def test_corrupt_snapshot_chunks_raise_value_error(self) -> None:
        """No other kind of exception may escape (A-37)."""
        self.register(1)
        self.command(1, 1)
        head, rows, end = self.table.snapshot()
        for chunks in ([b"\xff"], [rows], [head, b"\xa0"], [head, b"\x81\x01"], [head, rows[:-1]], [end]):
            with self.subTest(chunks), self.assertRaises(ValueError):
                loaded(chunks)

    def test_invalid_registration_payload_is_refused(self) -> None:
        for payload in (b"", b"\x80", b"\x83\x01\x02\x03", b"\x84\x01\x02\x03\x00", b"\x84\x01\x02\x03\xf5"):
            with self.subTest(payload), self.assertRaises(ValueError):
                decode_registration(payload)


class OrderedSessionTests(SessionTableTestCase):
    """The session in which a node numbers its own calls."""

    def setUp(self) -> None:
        super().setUp()
        self.register(7, is_ordered=True)

    def test_overtaken_command_is_refused(self) -> None:
        self.assertEqual([self.command(7, n) for n in (1, 3, 2)], ["new", "new", SessionSequenceStale])

    def test_session_stays_ordered_at_the_writer_of_a_snapshot_and_at_its_reader(self) -> None:
        self.command(7, 2)
        copy = loaded(list(self.table.snapshot()))
        for table in (self.table, copy):
            self.assertIsInstance(table.look_up(7, 1, 0, b"p"), SessionSequenceStale)

    def test_replies_are_kept_beyond_the_window_of_other_sessions(self) -> None:
        for sequence in range(1, 3 * self.settings.window):
            self.command(7, sequence)
        self.assertEqual(self.command(7, 1), b"reply to 1")

    def test_acknowledgement_drops_the_replies_up_to_its_sequence(self) -> None:
        self.command(7, 5)
        self.command(7, 6)
        self.table.acknowledge(7, 5)
        self.assertEqual([self.command(7, n) for n in (5, 6)], [SessionSequenceStale, b"reply to 6"])

    def test_command_whose_reply_was_dropped_stays_refused_after_a_snapshot(self) -> None:
        self.command(7, 1)
        self.table.acknowledge(7, 1)
        list(self.table.snapshot())
        self.assertIs(self.command(7, 1), SessionSequenceStale)

    def test_late_acknowledgement_does_not_make_an_applied_command_look_new(self) -> None:
        self.command(7, 1)
        self.command(7, 2)
        self.table.acknowledge(7, 2)
        self.table.acknowledge(7, 1)
        self.assertIs(self.command(7, 2), SessionSequenceStale)

    def test_acknowledgement_has_no_effect_on_a_session_that_is_not_ordered(self) -> None:
        self.register(8)
        self.command(8, 1)
        self.table.acknowledge(8, 1)
        self.assertEqual(self.command(8, 1), b"reply to 1")

    def test_snapshot_ignores_an_acknowledgement_made_while_it_is_written(self) -> None:
        self.command(7, 1)
        chunks = self.table.snapshot()
        self.table.acknowledge(7, 1)
        self.assertEqual(loaded(list(chunks)).look_up(7, 1, 0, b"p"), b"reply to 1")

    def test_longer_ttl_does_not_revive_a_session_that_has_refused_a_command_as_expired(self) -> None:
        """Its node repeats the command in a new session, so a late copy in the old one would apply it twice."""
        self.settings = self.settings._replace(max_sessions=100)
        for session in range(8, 100):  # too many to remove them at once
            self.register(session, is_ordered=True)
        later = self.settings.ttl_ms + 1
        self.assertIs(self.command(99, 1, later), SessionExpired)

        self.settings = self.settings._replace(ttl_ms=10 * later)
        self.register(100, later, is_ordered=True)
        self.assertIs(self.command(99, 1, later), SessionExpired)


class SessionTests(NodeTestCase):
    settings: ClassVar[dict[str, Any]] = {"session_ttl_ms": 60_000, "_session_window": 8}

    def test_retry_at_next_leader_gets_stored_result(self) -> None:
        """The command is executed once, whichever node is the leader at the retry (H-82, J-43)."""
        session = self.cluster.result(self.leader.register_session())
        self.assertEqual(self.cluster.result(self.leader.propose(["add", "n", 1], session=session, sequence=1)), 1)
        self.cluster.crash(self.leader.node_id)
        new = self.cluster.leader()
        self.assertEqual(self.cluster.result(new.propose(["add", "n", 1], session=session, sequence=1)), 1)
        self.assertEqual(self.cluster.result(new.propose(["add", "n", 1], session=session, sequence=2)), 2)
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{"n": 2}] * 2)

    def test_every_member_returns_owner_of_a_session(self) -> None:
        """A member that has not applied the registration yet waits for it."""
        cluster = self.cluster
        asking, late = cluster.followers()
        cluster.network.clog(self.leader.peer_address, late.peer_address)
        session = cluster.result(asking.register_session(owner="shop"))
        waiting = late.serving.session_owner(session)
        self.assertNoResult(waiting)
        cluster.network.unclog(self.leader.peer_address, late.peer_address)
        self.assertEqual(cluster.result(waiting), "shop")
        self.assertEqual(self.successResultOf(late.serving.session_owner(session)), "shop")
        self.assertIsNone(cluster.result(late.serving.session_owner(session + 1)))

    def test_session_owner_that_is_not_a_string_is_refused(self) -> None:
        self.failureResultOf(self.leader.register_session(owner=7), ValueError)  # type: ignore[arg-type]

    def test_concurrent_duplicates_are_executed_once(self) -> None:
        """Both proposals reach the log, and the second gets the stored reply of the first."""
        session = self.cluster.result(self.leader.register_session())
        waiting = [self.leader.propose(["add", "n", 1], session=session, sequence=1) for _ in range(2)]
        self.assertEqual([self.cluster.result(each) for each in waiting], [1, 1])

    def test_session_errors_keep_their_types_when_forwarded(self) -> None:
        """A caller on a follower gets the same error class and attributes as a caller on the leader (A-31)."""
        session = self.cluster.result(self.leader.register_session())
        for node in (self.leader, self.follower):
            self.cluster.outcome(node.propose(["add", "n", 1], session=session, sequence=1))
            waiting = node.propose(["add", "n", 2], session=session, sequence=1)
            reused = self.cluster.error(waiting, SessionSequenceReused)
            self.assertEqual((reused.session, reused.sequence), (session, 1))
            waiting = node.propose(["add", "n", 2], session=999, sequence=1)
            self.assertEqual(self.cluster.error(waiting, SessionExpired).session, 999)
        self.cluster.result(self.leader.propose(["add", "n", 1], session=session, sequence=20))
        stale = self.cluster.error(self.follower.propose(["time"], session=session, sequence=2), SessionSequenceStale)
        self.assertEqual(stale.oldest, 20 - self.settings["_session_window"] + 1)

    def test_undecodable_stored_reply_fails_only_the_retry(self) -> None:
        """The response type may have changed since the reply was stored."""
        follower = self.follower
        session = self.cluster.result(self.leader.register_session())
        self.cluster.result(self.leader.propose(["add", "a", 1], session=session, sequence=1))
        self.cluster.settle()

        def renamed(_reply: bytes) -> Any:
            raise ValueError("the class was renamed")

        for node in self.cluster.nodes.values():
            self.patch(node._types.response_codec(None), "decode", renamed)
        for node in (self.leader, follower):
            waiting = node.propose(["add", "a", 1], session=session, sequence=1)
            self.assertIn("the class was renamed", str(self.cluster.error(waiting, ResultUnavailable)))
        self.cluster.settle()
        self.assertEqual([node.metrics().stopped for node in self.cluster.nodes.values()], [False] * 3)
        self.assertEqual(self.cluster.states(), [{"a": 1}] * 3)

    def test_memory_for_stored_replies_is_bounded_on_every_replica(self) -> None:
        """A retry whose reply was dropped is still not executed again."""
        cluster = NodeCluster(self, _session_reply_bytes=100_000)
        members = [cluster.member(node_id) for node_id in (1, 2, 3)]
        for each in [cluster.make(node_id).bootstrap(members) for node_id in (1, 2, 3)]:
            cluster.result(each)
        leader = cluster.leader()
        cluster.result(leader.propose(["set", "large", "x" * 50_000]))
        session = cluster.result(leader.register_session())
        for sequence in range(1, 41):
            large = cluster.result(leader.propose(["add", "large", ""], session=session, sequence=sequence))
            self.assertEqual(len(large), 50_000)
        one = cluster.result(leader.propose(["add", "n", 1], session=session, sequence=41))
        cluster.settle()
        for node in cluster.nodes.values():
            self.assertLess(sum(map(len, parts(node).applied.sessions.snapshot())), 110_000)  # the limit, and 10 %
            waiting = node.propose(["add", "large", ""], session=session, sequence=1)
            self.assertIn("no longer keeps it", str(cluster.error(waiting, ResultUnavailable)))
            self.assertEqual(cluster.result(node.propose(["add", "n", 1], session=session, sequence=41)), one)

    @pytest.mark.slow
    def test_wrong_wall_clock_does_not_affect_session_expiry(self) -> None:
        """Sessions expire by cluster time, so a wall clock that is off by hours or centuries changes nothing."""
        for error in (2 * 3600.0, 300 * 365 * 86_400.0, -300 * 365 * 86_400.0):
            leader = self.cluster.leader()
            used = self.cluster.result(leader.register_session())
            idle = self.cluster.result(leader.register_session())
            self.cluster.wall_error = error
            self.cluster.result(leader.propose(["set", "a", 1]))
            self.cluster.wall_error = 0.0
            self.cluster.run(35.0, step=0.05)  # more than half of session_ttl_ms
            self.cluster.result(leader.propose(["set", "a", 2], session=used, sequence=1))
            self.cluster.run(35.0, step=0.05)
            self.cluster.error(leader.propose(["set", "a", 3], session=idle, sequence=1), SessionExpired)
            self.cluster.result(leader.propose(["set", "a", 3], session=used, sequence=2))

    @pytest.mark.slow
    def test_sessions_do_not_expire_during_an_outage(self) -> None:
        """No client could use its session while the cluster had no quorum."""
        session = self.cluster.result(self.leader.register_session())
        self.cluster.network.partition(*([self.cluster.address(node_id)] for node_id in self.cluster.nodes))
        self.cluster.run(600.0, step=0.05)
        self.cluster.network.heal()
        leader = self.cluster.leader()
        self.assertEqual(1, self.cluster.result(leader.propose(["add", "n", 1], session=session, sequence=1)))

    def test_refused_retry_says_that_earlier_outcome_is_unknown(self) -> None:
        """The stored reply is gone, so the error must not claim that the command was never executed."""
        session = self.cluster.result(self.leader.register_session())
        self.cluster.result(self.leader.propose(["add", "n", 1], session=session, sequence=1))
        self.cluster.result(self.leader.propose(["set", "m", 1], session=session, sequence=20))
        again = [
            self.cluster.error(self.leader.propose(["add", "n", 1], session=session, sequence=1), SessionSequenceStale)
        ]
        self.cluster.run(61.0, step=0.05)  # longer than session_ttl_ms
        for node in (self.leader, self.follower):
            again.append(self.cluster.error(node.propose(["add", "n", 1], session=session, sequence=1), SessionExpired))
        for error in again:
            self.assertIn("not executed now, and whether an earlier attempt executed it is no longer known", str(error))
        self.assertEqual(self.leader.machine.state["n"], 1)

    def test_registration_at_a_follower_has_the_limits_of_the_leader(self) -> None:
        node_id = self.follower.node_id
        self.cluster.stop(node_id)
        follower = self.cluster.make(node_id, max_sessions=1)
        session = self.cluster.result(self.leader.register_session())
        self.cluster.result(follower.register_session())
        self.assertEqual(self.cluster.result(self.leader.propose(["add", "n", 1], session=session, sequence=1)), 1)

    def test_session_limits_come_from_log_not_local_settings(self) -> None:
        """Replicas with different settings must expire the same sessions (H-83)."""
        cluster = NodeCluster(self, session_ttl_ms=60_000)
        members = [cluster.member(node_id) for node_id in (1, 2, 3)]
        for node_id in (1, 2, 3):
            cluster.make(node_id, max_sessions=node_id, _session_window=node_id)
        for each in [node.bootstrap(members) for node in cluster.nodes.values()]:
            cluster.result(each)
        leader = cluster.leader()
        for _ in range(5):
            session = cluster.result(leader.register_session())
            cluster.result(leader.propose(["add", "n", 1], session=session, sequence=1))
        cluster.settle()
        tables = {tuple(parts(node).applied.sessions.snapshot()) for node in cluster.nodes.values()}
        self.assertEqual(len(tables), 1)
