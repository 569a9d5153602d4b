"""The identity file, when its checksum matches but its content is invalid."""

import struct
from dataclasses import asdict
from typing import Any
from zlib import crc32

import cbor2
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.errors import StorageCorrupt
from zlayer_consensus.storage import Identity
from zlayer_consensus.storage._log.identity import read_identity
from zlayer_consensus.testing import SimulatedFileSystem

IDENTITY = Identity(3, b"3" * 16, b"c" * 16, b"members", "n3")
GOOD = asdict(IDENTITY)


def read(plain: Any, version: int = 1) -> Identity | None:
    body = cbor2.dumps(plain)
    disk = SimulatedFileSystem()
    head = struct.pack("<8sHHII", b"ZLIDENT1", version, 0, len(body), crc32(body, version))
    disk.create("/identity").write(0, head + body)
    return read_identity(disk, "")


class IdentityFileContentTests(SynchronousTestCase):
    def assert_refused(self, plain: Any, expected: str, version: int = 1) -> None:
        error = self.assertRaises(StorageCorrupt, read, plain, version)
        self.assertEqual(error.path, "/identity")
        self.assertIn(expected, str(error))

    def test_valid_identity_file_is_read(self) -> None:
        self.assertEqual(read(GOOD), IDENTITY)

    def test_identity_error_names_the_file_and_the_key_of_an_invalid_value(self) -> None:
        for key, value in (
            ("node_id", True),
            ("node_id", -1),
            ("incarnation", b""),
            ("cluster_id", b"c" * 15),
            ("origin", "eA=="),
            ("name", b"n3"),
        ):
            self.assert_refused({**GOOD, key: value}, key)

    def test_identity_error_names_a_missing_or_unknown_key(self) -> None:
        for key in GOOD:
            self.assert_refused({name: value for name, value in GOOD.items() if name != key}, key)
        self.assert_refused({**GOOD, "colour": 1}, "colour")

    def test_identity_file_with_format_version_0_is_refused(self) -> None:
        self.assert_refused(GOOD, "format 0", version=0)
