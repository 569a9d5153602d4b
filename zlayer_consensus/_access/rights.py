"""Who a client is, and what it may do."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Final

import attrs

from ..errors import RequestRefused


class Right(Enum):
    """What a client may do. The first two apply for keys with certain prefixes."""

    READ = "read"
    WRITE = "write"
    ADMINISTER = "administer"

    __hash__ = object.__hash__  # Enum's own is written in Python


_VERBS: Final = {
    Right.READ: "read these keys",
    Right.WRITE: "write these keys",
    Right.ADMINISTER: "administer the cluster",
}


@attrs.frozen
class Principal:
    """An authenticated client.

    :param name: as in ``[clients.NAME]``.
    :param rights: the prefixes of the keys for which it has each right. An empty prefix stands for everything, and is
        what an application without keys asks for.
    """

    name: str
    rights: Mapping[Right, tuple[bytes, ...]]

    def may(self, right: Right, start: bytes = b"", end: bytes | None = None) -> bool:
        """Return whether the client has a right for all keys from ``start`` to before ``end``, by default for all."""
        for prefix in self.rights.get(right, ()):
            if not prefix:
                return True
            if start.startswith(prefix):
                stem = prefix.rstrip(b"\xff")  # no key comes after a prefix that has only 0xff
                if not stem or (end is not None and end <= stem[:-1] + bytes([stem[-1] + 1])):
                    return True
        return False

    def may_somewhere(self, right: Right) -> bool:
        """Return whether the client has a right for any keys."""
        return bool(self.rights.get(right))

    def forbidden(self, right: Right) -> RequestRefused:
        """Return the error for a request that needs a right which the client lacks."""
        lack = _VERBS[right]
        if right is not Right.ADMINISTER and not (self.may_somewhere(Right.READ) or self.may_somewhere(Right.WRITE)):
            lack = f'read or write anything; give it read = [""] or write = [""] in [clients.{self.name}]'
        return RequestRefused("forbidden", f"the client {self.name} may not {lack}", {"right": right.value})


ANYBODY: Final = Principal("anybody", dict.fromkeys(Right, (b"",)))
"""Every client of a cluster that has none configured. Its sessions have no owner."""
NOBODY: Final = Principal("nobody", {})
"""The client of a request that needs no authentication."""
