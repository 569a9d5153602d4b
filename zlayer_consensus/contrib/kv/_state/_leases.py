"""The table of leases: their deadlines in cluster time, their owners and their keys."""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Iterator
from hashlib import sha256
from typing import Final, NamedTuple

from sortedcontainers import SortedList

_HEAD: Final = struct.Struct("<QQQ")
_ID_BITS: Final = 64
_SUM_MASK: Final = (1 << 128) - 1
_LEASE_OVERHEAD: Final = 250
"""Approximate memory of a lease in bytes."""
_KEY_OVERHEAD: Final = 250
"""Approximate memory in bytes that an attached key takes here. Most leases have one key, in a set of their own."""
_KEYS_PER_STEP: Final = 2000


class Lease(NamedTuple):
    """A lease.

    :param ttl: its time to live in seconds.
    :param deadline_ms: the cluster time at which it ends.
    :param owner: the name of the client that was granted it; empty if every client may use it.
    """

    id: int
    ttl: int
    deadline_ms: int
    owner: str

    def pack(self) -> bytes:
        """Return the lease as it is kept and written to snapshots."""
        return _HEAD.pack(self.id, self.ttl, self.deadline_ms) + self.owner.encode()

    @classmethod
    def unpack(cls, packed: bytes) -> Lease:
        """Decode what :meth:`pack` returned.

        :raises ValueError: if it is something else.
        """
        if len(packed) < _HEAD.size:
            raise ValueError("a lease is cut off")
        lease_id, ttl, deadline_ms = _HEAD.unpack_from(packed)
        return cls(lease_id, ttl, deadline_ms, packed[_HEAD.size :].decode())


class Leases:
    """All leases. They are kept as bytes and integers, which the garbage collector does not track."""

    def __init__(self) -> None:
        self._packed: dict[int, bytes] = {}
        self._by_deadline: SortedList[int] = SortedList()
        """The deadline of each lease, followed by the bits of its id."""
        self._keys: dict[int, set[bytes]] = {}
        """For the leases that have any. This follows from the keys' records, so it is not part of a snapshot."""
        self.by_owner: Counter[str] = Counter()
        """The number of leases of each owner."""
        self._attached = 0
        self._sum = 0

    def __len__(self) -> int:
        return len(self._packed)

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._packed

    @property
    def memory_bytes(self) -> int:
        """The approximate memory of the table."""
        return _LEASE_OVERHEAD * len(self._packed) + _KEY_OVERHEAD * self._attached

    def digest(self) -> bytes:
        """Return a digest of the leases: 16 bytes."""
        return self._sum.to_bytes(16, "little")

    def ids(self) -> list[int]:
        """Return the ids of all leases, in no particular order."""
        return list(self._packed)

    def ids_of(self, owner: str) -> list[int]:
        """Return the ids of the leases that have this owner or none, in no particular order."""
        owners = (b"", owner.encode())
        start = _HEAD.size
        return [lease_id for lease_id, packed in self._packed.items() if packed[start:] in owners]

    def packed(self) -> list[bytes]:
        """Return all leases for a snapshot, in no particular order."""
        return list(self._packed.values())

    def get(self, lease_id: int) -> Lease | None:
        """Return a lease, or None."""
        packed = self._packed.get(lease_id)
        return None if packed is None else Lease.unpack(packed)

    def first(self) -> tuple[int, int] | None:
        """Return the deadline and the id of the lease that ends first, or None if there is no lease."""
        return divmod(self._by_deadline[0], 1 << _ID_BITS) if self._packed else None

    def set(self, lease: Lease) -> None:
        """Add a lease, or replace the one with the same id, whose keys it keeps."""
        self.remove(lease.id)
        packed = self._packed[lease.id] = lease.pack()
        self.by_owner[lease.owner] += 1
        self._by_deadline.add(lease.deadline_ms << _ID_BITS | lease.id)
        self._sum = (self._sum + _share(packed)) & _SUM_MASK

    def remove(self, lease_id: int) -> None:
        """Remove a lease, if it exists. The caller has to detach its keys."""
        packed = self._packed.pop(lease_id, None)
        if packed is not None:
            lease = Lease.unpack(packed)
            self.by_owner[lease.owner] -= 1
            self._by_deadline.remove(lease.deadline_ms << _ID_BITS | lease_id)
            self._sum = (self._sum - _share(packed)) & _SUM_MASK

    def key_count(self, lease_id: int) -> int:
        """Return how many keys a lease has."""
        return len(self._keys.get(lease_id, ()))

    def keys(self, lease_id: int) -> list[bytes]:
        """Return the keys of a lease, in order."""
        return sorted(self._keys.get(lease_id, ()))

    def attach(self, lease_id: int, key: bytes) -> None:
        """Add a key to a lease."""
        self._keys.setdefault(lease_id, set()).add(key)
        self._attached += 1

    def detach(self, lease_id: int, key: bytes) -> None:
        """Remove a key from its lease."""
        keys = self._keys[lease_id]
        keys.remove(key)
        self._attached -= 1
        if not keys:
            del self._keys[lease_id]

    def free_in_steps(self) -> Iterator[None]:
        """Free the sets of keys in small steps. The table must not be used afterwards."""
        freed = 0
        while self._keys:
            freed += len(self._keys.popitem()[1])
            if freed >= _KEYS_PER_STEP:
                freed = 0
                yield


def _share(packed: bytes) -> int:
    return int.from_bytes(sha256(packed).digest()[:16], "little")
