"""What ``zconsensus convert`` does with a store from before version 0.1.0."""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Final

from ...._seam import Converter, OldState
from .. import _plain
from .._model import RECORD_HEAD
from .._state._snapshot import Snapshot, SnapshotLoader
from .._state._store import HISTORY_BYTES, HISTORY_CHANGES, Store

_VALUES_IN_FILES: Final = 2
"""The format of a store that had ``values = "disk"``."""
_LOCATION: Final = Struct("<III")
"""Takes the place of a value in that format: the number of its file, the offset of its record there, and its length."""
_VALUE_HEAD_BYTES: Final = 20
"""What precedes the key and the value in such a record."""


class StoreConverter(Converter):
    """Loads the snapshot, which verifies every value, and saves it again."""

    def convert_state(self, old: OldState) -> Iterator[bytes]:
        """See :meth:`Converter.convert_state`."""
        store = Store(HISTORY_CHANGES, HISTORY_BYTES)
        loader = _EarlyLoader(store, old)
        for chunk in old.chunks:
            loader.write(chunk)
        return Snapshot(store, loader.finish())


class _EarlyLoader(SnapshotLoader):
    """Adds what the first and the last block lacked, and fetches values from their files."""

    def __init__(self, store: Store, old: OldState) -> None:
        super().__init__(store, iter(()))
        self._no_leases = store.leases.digest()
        self._files = old.files
        self._has_locations = False

    def load_block(self, kind: bytes, block: bytes) -> None:
        if kind == b"H":
            header = _plain.loads(block[1:])
            self._has_locations = header["format"] == _VALUES_IN_FILES
            header.pop("files", None)
            header.setdefault("dropped", 0 if header["compacted"] == 1 else header["compacted"])
            header.update(format=1, history_changes=HISTORY_CHANGES, history_bytes=HISTORY_BYTES)
            block = kind + _plain.dumps(header)
        elif kind == b"E":
            block = kind + _plain.dumps({"leases": self._no_leases, **_plain.loads(block[1:])})
        super().load_block(kind, block)

    def load_record(self, key: bytes, record: bytes) -> bytes:
        if self._has_locations:
            number, offset, length = _LOCATION.unpack_from(record, RECORD_HEAD.size)
            value = self._files[number](offset + _VALUE_HEAD_BYTES + len(key), length)
            record = record[: RECORD_HEAD.size] + value
        return super().load_record(key, record)
