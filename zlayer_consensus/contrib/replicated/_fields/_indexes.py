"""The entries of a member's indexes. They follow from the encoded items, so no change, snapshot or digest has them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import accumulate
from typing import Any, Final, TypeAlias

from ...._encoding import cbor
from ...._encoding.plain import CBOR_DEPTH, unwrap
from ..._ordered_map import OrderedMap
from .._index import DeclaredIndex, Entry, Lookup
from .._sorting import columns_of, sortable, sortable_key

_Attributes: TypeAlias = tuple[str, ...]
_LIST: Final = b"\x9a"
"""The start of a list in CBOR, before its length in four bytes."""
_BATCH_ITEMS: Final = 100
"""So many items are decoded at a time. They then take many times their memory."""


class Indexes:
    """The indexes of one field. They follow its changes, also while they are being built."""

    def __init__(self, field: str, declared: list[DeclaredIndex]) -> None:
        self._field = field
        self.declared = declared
        self._defaults: dict[_Attributes, list[tuple[str, bytes]]] = {}
        """For each index that the recorded shape allows: its attributes, with their defaults as sortable bytes."""
        self._entries: dict[_Attributes, OrderedMap[Any]] = {}
        self.missing: list[Any] = []
        """The keys that may have no entries yet, last first."""

    @property
    def is_outdated(self) -> bool:
        """Whether another shape has dropped the entries. No change is followed until :meth:`reset`."""
        return bool(self._defaults) and not self._entries

    def copy(self) -> Indexes:
        """Return indexes that can be changed independently."""
        made = Indexes(self._field, self.declared)
        made._defaults = self._defaults
        made.missing = self.missing.copy()
        made._entries = {attributes: each.copy() for attributes, each in self._entries.items()}
        return made

    def find(self, lookup: Lookup) -> Iterator[Entry] | None:
        """Iterate over the entries of a lookup, with the table's keys; return None until the index is complete.

        :raises RuntimeError: if the recorded shape does not allow the index.
        """
        if (entries := self._entries.get(lookup.declared.attributes)) is None:
            raise RuntimeError(f"{lookup.declared.title} cannot sort {self._field}, which another release has changed")
        return None if self.missing else entries.items(lookup.low, lookup.high, reverse=lookup.reverse)

    def use_shape(self, shape: bytes | None) -> None:
        """Follow the recorded shape, or None for no field. Items leave out defaults, so other ones drop the entries."""
        defaults = {}
        for _, _, attributes, declared in self.declared:
            with suppress(TypeError):  # the field has the type of another release
                if shape is not None:
                    columns = columns_of(cbor.loads(shape), attributes, {each.name: each for each in declared})
                    defaults[attributes] = [(each.name, each.default) for each in columns[: len(attributes)]]
        if defaults != self._defaults:
            self._defaults = defaults
            self._entries = {}
            self.missing = []

    def reset(self, table: dict[Any, bytes]) -> None:
        """Start from no entries. Those of the items in the table are left to :meth:`build`."""
        self._entries = {attributes: OrderedMap() for attributes in self._defaults}
        self.missing = list(reversed(table)) if self._defaults else []

    def build(self, table: Mapping[Any, bytes], count: int) -> None:
        """Add the entries of so many missing keys."""
        for left in range(count, 0, -_BATCH_ITEMS):
            self._build_batch(table, min(left, _BATCH_ITEMS))

    def _build_batch(self, table: Mapping[Any, bytes], count: int) -> None:
        keys = [key for key in reversed(self.missing[-count:]) if key in table]
        wires = _decoded([table[key] for key in keys]) if any(self._defaults) else []
        ends = [b"".join(sortable_key(key)) for key in keys]
        for attributes, entries in self._entries.items():
            columns = [_column(wires, name, default) for name, default in self._defaults[attributes]]
            for key, parts in zip(keys, zip(*columns, ends, strict=True), strict=True):
                entries.set(b"".join(parts), key)
        del self.missing[-count:]  # only now, since a query in another thread may take the index for complete

    def move(self, key: object, old: bytes | None, new: bytes | None, written: set[int] | None) -> None:
        """Follow the change of an item; None stands for its absence.

        :param written: gets each prefix of a new entry. A query that has found the old entry has read its key.
        """
        if not self._entries:
            return
        parts = sortable_key(key)
        for attributes, was, now in zip(self._entries, self._values(old, parts), self._values(new, parts), strict=True):
            if was == now:
                continue
            entries = self._entries[attributes]
            if was and (not self.missing or entries.get(b"".join(was)) is not None):
                entries.remove(b"".join(was))
            if now:
                entries.set(b"".join(now), key)
                if written is not None:
                    written.update(hash((self._field, attributes, each)) for each in accumulate(now, initial=b""))

    def _values(self, item: bytes | None, key: list[bytes]) -> list[list[bytes]]:
        """Return the parts of an item's entry in each index; no parts for no item."""
        if item is None:
            return [[]] * len(self._defaults)
        wire = cbor.loads(item, max_depth=CBOR_DEPTH, schema=True) if any(self._defaults) else {}
        return [
            [sortable(unwrap(wire[name])) if name in wire else default for name, default in defaults] + key
            for defaults in self._defaults.values()
        ]


def _decoded(items: list[bytes]) -> list[Any]:
    """Decode items as one list. Setting up the decoder takes longer than decoding a small item."""
    data = b"".join([_LIST, len(items).to_bytes(4), *items])
    return list(cbor.loads(data, max_depth=CBOR_DEPTH + 1, schema=True))


def _column(wires: list[Any], name: str, default: bytes) -> list[bytes]:
    """Return an attribute of each decoded item, as sortable bytes."""
    return [sortable(unwrap(wire[name])) if name in wire else default for wire in wires]
