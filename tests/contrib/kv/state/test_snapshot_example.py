"""The code writes and reads exactly the bytes of the example in docs/contrib/formats.rst."""

from __future__ import annotations

import re
from itertools import chain

from tests import DOCS
from tests.kits.storage.snapshots import SnapshotTestCase
from zlayer_consensus._encoding.raft_types import declare_raft_types
from zlayer_consensus.contrib.kv import KeyValueMachine, Put, encode
from zlayer_consensus.node._state._sessions import SessionLoader, SessionSettings, SessionTable
from zlayer_consensus.raft import LogId, Member, Membership, SnapshotPoint
from zlayer_consensus.storage import ApplyContext, FileStateMachine, InlineExecutor
from zlayer_consensus.testing import SimulatedFileSystem
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot

PAGE = DOCS / "contrib" / "formats.rst"
HEX = re.compile(r"^ +((?:(?:[0-9a-f]{2})+ ?)+)", re.MULTILINE)


class DocumentedExampleTests(SnapshotTestCase):
    """The example is the snapshot of a node with one session, which has put one key."""

    def setUp(self) -> None:
        machine, types = KeyValueMachine(), declare_raft_types()
        sessions = SessionTable()
        sessions.register(2, 1000, SessionSettings(60_000, 100, 16, 1_000_000).encode())
        put = encode(Put(b"k", b"hi"))
        request = types.encode_request(put)
        self.assertIsNone(sessions.look_up(2, 1, 1000, request))
        reply = machine.apply(put, ApplyContext(3, 5000, 1000))
        sessions.keep(2, 1, request, 3, b"\0" + types.encode_response(reply))
        members = Membership.initial([Member(1, bytes(range(16)), "a:1")])
        self.files = SimulatedFileSystem()
        self.made = FileStateMachine("/data", machine, executor=InlineExecutor(), file_system=self.files)
        self.done(self.made.open())
        chunks = tuple(chain(sessions.snapshot(), machine.snapshot()))
        self.save(self.made, SnapshotPoint(LogId(1, 3), members, 5000, 1000), chunks)
        self.machine = machine

    def test_snapshot_files_match_the_documented_example(self) -> None:
        """A change of the format needs a new version and a new example."""
        example = PAGE.read_text().split("\nAn example\n", 1)[1]
        for name, block in zip(("0", "manifest"), example.split(".. code-block:: text\n\n")[1:], strict=True):
            shown = bytes.fromhex("".join(HEX.findall(block)))
            self.assertEqual(self.files.read(f"/data/snap/3-1/{name}", 0, 10_000).hex(" "), shown.hex(" "), name)

    def test_example_snapshot_restores_the_state_and_the_session(self) -> None:
        reader, loader, found = self.made.reader(), SessionLoader(), KeyValueMachine()
        rest = []
        for chunk in self.load(reader):
            if loader.done:
                rest.append(chunk)
            else:
                loader.feed(chunk)
        self.done(restore_snapshot(found, rest))
        self.assertEqual(found.state_digest(), self.machine.state_digest())
        assert loader.table is not None
        self.assertEqual(1, len(loader.table))
