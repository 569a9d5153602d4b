"""While a cluster works at version 1 of the store, this version must behave exactly like that one.

``version_1.cbor.xz`` was recorded with commit 9a4544c, the last of version 1. Never record it again: members, logs and
backups of that version do not change either. It is a CBOR map:

``steps``
    For each log index from 1 on: the command; the reason of its refusal, or the first 8 bytes of the SHA-256 of its
    encoded result; and the state digest after it. Random commands come first, and then those at the store's limits.
``memory``, ``disk``, ``files``
    The chunks of a snapshot after ``snapshot_index``, with values in memory and on disk, and the value files of the
    latter with their digests.
``digest_kind``, ``schema``
    What the members compare, and what the configuration records.
"""

from __future__ import annotations

import lzma
from hashlib import sha256
from pathlib import Path
from typing import Any

import cbor2
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.errors import DomainError
from zlayer_consensus.kv import APPLICATION, TYPES, KeyValueMachine, command_version, decode, decode_result, encode
from zlayer_consensus.node._upgrades import Release
from zlayer_consensus.raft import Membership
from zlayer_consensus.storage import ApplyContext
from zlayer_consensus.testing import restore_snapshot


class Version1Tests(SynchronousTestCase):
    def setUp(self) -> None:
        self.recorded = cbor2.loads(lzma.decompress(Path(__file__).with_name("version_1.cbor.xz").read_bytes()))
        self.snapshot_index = self.recorded["snapshot_index"]

    def replay(self, machine: Any, after: int, until: int | None = None) -> None:
        """Apply the recorded commands, and compare each result and digest."""
        for index, (command, expected, digest) in enumerate(self.recorded["steps"][after:until], after + 1):
            outcome: bytes | str
            try:
                result = machine.apply(command, ApplyContext(index, 1000 + index, index, version=1))
            except DomainError as error:
                outcome = error.reason
            else:
                encoded = TYPES.encode_response(result)
                decode_result(TYPES.decode_response(encoded))
                outcome = sha256(encoded).digest()[:8]
            self.assertEqual((index, outcome, machine.state_digest()), (index, expected, digest))

    def test_commands(self) -> None:
        """What version 1 can express needs no later version, and is encoded as it was."""
        for command, outcome, _ in self.recorded["steps"]:
            if not isinstance(outcome, str):
                self.assertEqual((command_version(command), encode(decode(command))), (1, command))

    def test_members_can_be_compared(self) -> None:
        machine = KeyValueMachine()
        self.assertEqual(machine.digest_kind, self.recorded["digest_kind"])
        Release(APPLICATION.version, None, TYPES, machine).check_cluster(Membership(schema=self.recorded["schema"]))

    def test_values_in_memory(self) -> None:
        writer, reader = KeyValueMachine(), KeyValueMachine()
        self.replay(writer, 0, self.snapshot_index)
        self.assertEqual(list(writer.snapshot(1)), self.recorded["memory"])
        self.successResultOf(restore_snapshot(reader, self.recorded["memory"]))
        self.replay(reader, self.snapshot_index)
