"""The time that a typed command takes to be encoded and decoded, beside that with ``json``."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from tests.kits.applications import settings

from ._measure import OURS, Row, measure_in_rounds

__all__ = ["measure_codec"]

_CALLS: Final = 20_000
_CLASSES: Final = {each.__name__: each for each in (settings.Set, settings.Delete)}


def _to_json(command: Any) -> bytes:
    return json.dumps({type(command).__name__: vars(command)}).encode()


def _from_json(data: bytes) -> Any:
    [(name, fields)] = json.loads(data).items()
    return _CLASSES[name](**fields)


def measure_codec(rounds: int) -> Iterator[Row]:
    """Yield the microseconds for a dataclass of two fields. The one with ``json`` checks no type and no limit."""
    codecs = {OURS: (settings.TYPES.encode_request, settings.TYPES.decode_request), "json": (_to_json, _from_json)}
    return measure_in_rounds(codecs, rounds, _measure)


def _measure(codec: tuple[Callable[[Any], bytes], Callable[[bytes], Any]]) -> dict[str, float]:
    encode, decode = codec
    data = encode(settings.SET)
    assert decode(data) == settings.SET
    encode_us, decode_us = _microseconds(partial(encode, settings.SET)), _microseconds(partial(decode, data))
    return {"encode_us": encode_us, "decode_us": decode_us, "both_us": encode_us + decode_us, "bytes": len(data)}


def _microseconds(function: Callable[[], object]) -> float:
    started = time.thread_time()
    for _ in range(_CALLS):
        function()
    return 1e6 * (time.thread_time() - started) / _CALLS
