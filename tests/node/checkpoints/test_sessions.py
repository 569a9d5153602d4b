"""The session table in the record of a checkpoint."""

from __future__ import annotations

from random import Random

from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.node._state._sessions import SessionSettings, SessionTable, read_sessions

SETTINGS = SessionSettings(ttl_ms=200, max_sessions=6, window=4, reply_bytes=150_000)


class EncodingTests(SynchronousTestCase):
    def test_only_changed_sessions_are_encoded_again(self) -> None:
        table = SessionTable()
        for session in (1, 2, 3):
            table.register(session, 0, SETTINGS.encode())
        _, first, second, _third, _ = table.encoded()

        table.look_up(3, 1, 0, b"command")
        table.keep(3, 1, b"command", 4, b"the reply")
        chunks = table.encoded()
        self.assertIs(chunks[1], first)
        self.assertIs(chunks[2], second)
        self.assertIn(b"the reply", chunks[3])

    def test_record_has_the_same_table_as_a_snapshot_after_any_change(self) -> None:
        random = Random(1)
        table = SessionTable()
        sequences: dict[int, int] = {}
        for index in range(1, 300):
            session = random.choice([0, *list(sequences)[-7:]])
            if not session:
                sequences[index] = 0
                table.register(index, index, SETTINGS.encode(random.choice("ab"), random.random() < 0.5))
            elif random.random() < 0.2:
                table.acknowledge(session, sequences[session])
            elif table.look_up(session, sequences[session] + 1, index, b"command") is None:
                sequences[session] += 1
                table.keep(session, sequences[session], b"command", index, bytes(random.choice([1, 100, 70_000])))

            if random.random() < 0.5:
                loaded = read_sessions(iter(table.encoded()))
                self.assertEqual(list(loaded.snapshot()), list(table.snapshot()), index)
