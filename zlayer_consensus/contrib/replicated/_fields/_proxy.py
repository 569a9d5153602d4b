"""What the proxies for all collections have in common.

A proxy is no subclass of its collection, because C code would go around its methods, and lose writes or see no
items. Nor has it reflected operators, unless the real type has its own operator in place for any operand: otherwise
``tags |= self.seen`` would bind ``tags`` to a new set, and lose the write.
"""

from __future__ import annotations

import copy
import sys
from collections import deque
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, ClassVar, Final, Self

from ...._encoding.plain import FieldProxy, real
from ._codec import FieldCodec
from ._store import Change
from ._watch import Uses

_MAX_CACHED_ITEMS: Final = 1 << 17
_MAX_CACHED_BYTES: Final = 16 << 20
_HOOK_FRAMES: Final = 5
"""How many calls may lie between ``json.dumps`` and a proxy's method, by way of the hook ``default``."""


class Cache:
    """Decoded items by their bytes, so that it is never out of date. Only copies of mutable items leave it."""

    def __init__(self) -> None:
        self._items: dict[tuple[FieldCodec, bytes], Any] = {}
        self._bytes = 0

    def decode(self, codec: FieldCodec, data: bytes, key: Any) -> Any:
        """Return what :meth:`FieldCodec.decode` would."""
        if codec.copy_item is None:
            return codec.decode(data, key)
        item = self._items.get((codec, data), self)
        if item is self:
            if len(self._items) >= _MAX_CACHED_ITEMS or self._bytes >= _MAX_CACHED_BYTES:
                self._items = {}
                self._bytes = 0
            item = self._items[codec, data] = codec.decode(data, key)
            self._bytes += len(data)
        return codec.copy_item(item)


class Reader:
    """Decodes the items of one field for one call, and counts them."""

    __slots__ = ("_cache", "codec", "count", "uses")

    def __init__(self, codec: FieldCodec, cache: Cache | None, uses: Uses) -> None:
        self.codec = codec
        self.uses = uses
        self._cache = cache
        self.count = 0

    def item(self, data: bytes, key: Any) -> Any:
        """Return a private copy of an item."""
        self.count += 1
        return self.codec.decode(data, key) if self._cache is None else self._cache.decode(self.codec, data, key)

    def key(self, stored: Any) -> Any:
        """Return the application's key for that of a table."""
        self.count += self.codec.kind is set
        return self.codec.decode_key(stored)


def on_copy(name: str) -> Callable[..., Any]:
    """Return a method that calls that of a real copy. It must be one that changes nothing."""

    def method(self: FieldProxy, /, *arguments: Any) -> Any:
        return getattr(self._real_copy(), name)(*map(real, arguments))

    return method


class Collection(FieldProxy):
    """A field's collection during one call. It decodes what is used, and keeps its changes apart from the store."""

    _REAL: ClassVar[Any]
    _resizes: int
    """Rises whenever items are added, removed or moved."""
    __hash__ = None  # type: ignore[assignment]

    def __new__(cls, /, *arguments: Any, **keywords: Any) -> Any:
        """Return a real collection, for code that calls ``type(self.items)(...)``."""
        return cls._REAL(*arguments, **keywords)

    @classmethod
    def _over(cls, stored: Any, reader: Reader) -> Self:
        """Return a proxy for what is stored, which must not change until it is revoked."""
        made = object.__new__(cls)
        made._start(stored, reader)
        return made

    def _start(self, stored: Any, reader: Reader) -> None:
        raise NotImplementedError

    def _changes(self) -> Iterator[Change]:
        """Encode what has been used, and yield how that differs from what is stored."""
        raise NotImplementedError

    def _revoke(self, error: Callable[[], BaseException]) -> None:
        """Make every further use raise an error."""
        self.__dict__ = {"_error": error}

    def __getattr__(self, name: str) -> Any:
        if "_error" in self.__dict__ and not name.startswith("__"):
            raise self._error()
        raise AttributeError(f"{self._REAL.__name__!r} object has no attribute {name!r}")

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """The real type, for ``isinstance``."""
        return self._REAL

    def __len__(self) -> int:
        raise NotImplementedError

    def __eq__(self, other: object) -> Any:
        if isinstance(other, self._REAL) and len(other) != len(self):  # as in ``self.items == []``
            return False
        return self._real_copy() == real(other)

    def __repr__(self) -> str:
        if "_error" in self.__dict__:
            return f"<{self._REAL.__name__} of a call that has ended>"
        if self._REAL not in (set, deque):  # json passes the real ones to its hook, too
            self._refuse_json()
        return repr(self._real_copy())

    def _refuse_json(self) -> None:
        """Keep ``json.dumps`` with ``default=str`` or ``default=list`` from writing one string, or only the keys."""
        frame: FrameType | None = sys._getframe(2)
        for _ in range(_HOOK_FRAMES):
            if frame is None:
                return
            if frame.f_globals.get("__name__") == "json.encoder":
                raise TypeError(f"Object of type {self._REAL.__name__} is not JSON serializable")
            frame = frame.f_back

    def copy(self) -> Any:
        """Return a real collection with the same items."""
        return self._real_copy()

    def __reduce_ex__(self, protocol: object) -> Any:
        return copy.copy, (self._real_copy(),)

    __copy__ = copy
    __lt__, __le__, __gt__, __ge__ = map(on_copy, ("__lt__", "__le__", "__gt__", "__ge__"))
