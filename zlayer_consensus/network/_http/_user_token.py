"""The token of members on loopback that were given no credentials, which is derived from their user's secret.

Any user can listen at the port of a member that is down, and keep the proofs that the others send there. So a proof
starts with a stamp, which it also covers: the machine's boot, the time, and the address that is called.
"""

from __future__ import annotations

import hashlib
import math
import re
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from twisted.logger import Logger

from ..._util.user_secret import ListenerSecrets, derived
from ._token import PeerToken

_STAMP: Final = re.compile(rb"([0-9a-f]*),([0-9]{1,20}),([!-+\--~]{1,255}),")
_WAY_OUT: Final = "name certificates in [tls.peer], or say insecure = true there"
_OTHER_SECRET: Final = (
    "this node has no certificate, so it admits only members that prove its user's secret, which those of 0.11 do not: "
    f"run all as one user with one XDG_STATE_HOME, or {_WAY_OUT}"
)
_OTHER_BOOT: Final = f"the proof names another boot of the machine, as from another sandbox: {_WAY_OUT}"
EARLY_PROOF: Final = (
    "the time of the proof is from before this node had its port. "
    f"If that goes on, the members have different clocks: {_WAY_OUT}"
)
"""This is usual if members start together: a proof is made before its connection."""
_FUTURE_PROOF: Final = f"the time of the proof is in the future, so the members have different clocks: {_WAY_OUT}"
_OTHER_ADDRESS: Final = f"the proof was made for another address than this node's, as behind a tunnel: {_WAY_OUT}"

_log = Logger("zlayer_consensus.network")


class UserToken(PeerToken):
    """Proves the user's secret. Its file is made when a member first calls another or is called.

    :param seconds: returns monotonic time.
    """

    unproven_advice = f"all members must share their user's secret, or else {_WAY_OUT}"

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._read_at = -math.inf
        self._secrets = ListenerSecrets("listen.peer", _log)
        self._boot = _boot()
        # The monotonic clock starts again at each boot, so it is of use only if boots can be told apart.
        self._nanoseconds = time.monotonic_ns if self._boot else time.time_ns
        self._bound_at = math.inf
        self._addresses: set[bytes] = set()

    def has_bound(self, addresses: Iterable[str]) -> None:
        """Accept the proofs that are made from now on, for one of the listener's addresses."""
        self._bound_at = self._nanoseconds()
        self._addresses = {each.lower().encode() for each in addresses}

    def stamp(self, address: bytes) -> bytes:
        """See :class:`PeerToken`."""
        return b"%b,%d,%b," % (self._boot, self._nanoseconds(), address.lower())

    def refusal(self, proof: bytes | None, name: str, identities: Sequence[bytes]) -> str:
        """See :class:`PeerToken`."""
        stamp = _STAMP.match(proof or b"")
        if proof is None or stamp is None:
            return _OTHER_SECRET

        if not self._accepts_request(proof, name, identities, stamp[0]):
            self._refresh()  # the sender may have made a new file
            if not self._accepts_request(proof, name, identities, stamp[0]):
                return _OTHER_SECRET

        boot, made_at, address = stamp.groups()
        if boot != self._boot:
            return _OTHER_BOOT
        if int(made_at) < self._bound_at:
            return EARLY_PROOF
        if int(made_at) > self._nanoseconds():
            return _FUTURE_PROOF
        if address not in self._addresses:
            return _OTHER_ADDRESS
        return ""

    def accepts_reply(self, summary: bytes, proofs: bytes) -> bool:
        """See :class:`PeerToken`."""
        if super().accepts_reply(summary, proofs):
            return True
        self._refresh()
        return super().accepts_reply(summary, proofs)

    def problem(self) -> str:
        """Return an empty string, because there is always a secret."""
        return ""

    def _refresh(self) -> None:
        self._tokens = [derived(each, b"members") for each in self._secrets.read()]


def _boot() -> bytes:
    """Return what tells this boot of the machine from others; empty if the system does not say."""
    try:
        with open("/proc/sys/kernel/random/boot_id", "rb") as file:
            return hashlib.sha256(file.read()).hexdigest()[:16].encode()
    except OSError:
        return b""
