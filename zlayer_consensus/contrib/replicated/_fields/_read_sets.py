"""The parts of a store that a query reads, and that changes write: a field, a key of a table, a prefix of an index."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ...._calls.read_sets import EVERYTHING, MAX_WRITTEN, ReadSet
from .._index import Entry, Lookup
from ._store import DELETE, DROP, PUT, SHAPE, TABLE, Change, Store, Table, to_key


class RecordingStore:
    """Stands for a store during one query. It lies below the proxies and the cache, so no read can go around it."""

    def __init__(self, store: Store, reads: ReadSet) -> None:
        self.fields = self
        self._store = store
        self._reads = reads

    def get(self, name: str) -> Any:
        """Return a stored field. Only a table can be read in part."""
        if type(stored := self._store.fields.get(name)) is dict:
            return _RecordingTable(name, stored, self._reads)
        self._reads.add(hash((name,)))
        return stored

    def find(self, lookup: Lookup) -> Iterator[Entry] | None:
        """See :meth:`Store.find`."""
        self._reads.add(hash((lookup.declared.field, lookup.declared.attributes, lookup.prefix)))
        return self._store.find(lookup)


class _RecordingTable:
    """It is no dict, so that a way of reading that is not recorded here fails."""

    def __init__(self, name: str, table: Table, reads: ReadSet) -> None:
        self._name = name
        self._table = table
        self._reads = reads
        self._is_whole = False

    def _at(self, key: Any) -> Table:
        if not self._is_whole:
            self._reads.add(hash((self._name, key)))  # whether the key is there or not
        return self._table

    def _whole(self) -> Table:
        self._is_whole = True
        self._reads.add(hash((self._name,)))
        return self._table

    def __contains__(self, key: Any) -> bool:
        return key in self._at(key)

    def __getitem__(self, key: Any) -> bytes:
        return self._at(key)[key]

    def __len__(self) -> int:
        return len(self._whole())

    def __iter__(self) -> Iterator[Any]:
        return iter(self._whole())

    def __reversed__(self) -> Iterator[Any]:
        return reversed(self._whole())


def written_by(changes: list[Change], store: Store) -> Iterator[int]:
    """Yield the parts that changes write. They have yet to be applied to the store."""
    for kind, name, *arguments in changes:
        yield hash((name,))
        if kind in (PUT, DELETE):
            yield from (hash((name, to_key(wire))) for wire in arguments[0])
        elif kind == TABLE:
            old = store.fields.get(name, ())
            if len(old) > MAX_WRITTEN:
                yield EVERYTHING
            elif type(old) is dict:
                # This is also how the last key is removed, which must not wake those who wait for other keys.
                yield from (hash((name, key)) for key in old)
        elif kind in (SHAPE, DROP):
            yield EVERYTHING
