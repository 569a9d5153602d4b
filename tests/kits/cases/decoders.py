"""Every decoder raises only the errors that it declares, and can re-encode what it accepts (A-37)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from tests.fuzz.targets import Target

_NUMBERS = st.sampled_from([0, 1, -1, 1 << 31, (1 << 62) - 1, 1 << 62, (1 << 63) - 1, 1 << 63, (1 << 64) - 1])
_INSERTIONS = st.binary(max_size=8) | st.sampled_from(
    [bytes(8), b"\xff" * 8, b"\xff" * 4, b"\r\n", b"%", b'"', b"\xbb"]
)
_VALUES: list[Any] = [None, True, 0.5, "", "text\n", b"", b"bytes", [], [1], {}, {"key": 1}, [[1, b"x"]] * 3]


@st.composite
def damaged(draw: st.DrawFn, seeds: list[bytes]) -> bytes:
    """Generate valid input in which some bytes are replaced, added or removed."""
    data = draw(st.sampled_from(seeds))
    for _ in range(draw(st.integers(1, 3))):
        at = draw(st.integers(0, len(data)))
        data = data[:at] + draw(_INSERTIONS) + data[at + draw(st.integers(0, 9)) :]
    return data


@st.composite
def with_replaced_value(draw: st.DrawFn, seeds: list[bytes], cbor_at: int) -> bytes:
    """Generate valid CBOR in which one value, at any depth, is replaced."""
    data = draw(st.sampled_from(seeds))
    item = [cbor2.loads(data[cbor_at:])]
    container, key = draw(st.sampled_from(list(_positions(item))))
    container[key] = draw(st.sampled_from(_VALUES) | _NUMBERS)
    return data[:cbor_at] + cbor2.dumps(item[0], canonical=True)


def _positions(container: Any) -> Iterator[tuple[Any, Any]]:
    for key in container if isinstance(container, dict) else range(len(container)):
        yield container, key
        if isinstance(container[key], dict | list):
            yield from _positions(container[key])


class DecoderCases(SynchronousTestCase):
    targets: dict[str, Target]

    def search(self, target: Target, inputs: st.SearchStrategy[bytes]) -> None:
        @settings(max_examples=min(100, target.runs // 50))
        @given(inputs)
        def check(data: bytes) -> None:
            target.check(data)

        check()

    def test_decoders_raise_only_declared_errors_for_empty_input(self) -> None:
        for name, target in self.targets.items():
            with self.subTest(name):
                target.check(b"")

    @pytest.mark.slow
    def test_decoders_raise_only_declared_errors_for_randomly_damaged_input(self) -> None:
        for name, target in self.targets.items():
            with self.subTest(name):
                self.search(target, damaged(target.seeds()))

    @pytest.mark.slow
    def test_decoders_raise_only_declared_errors_for_cbor_with_one_value_replaced(self) -> None:
        for name, target in self.targets.items():
            if target.cbor_at is not None:
                with self.subTest(name):
                    seeds = [seed for seed in target.seeds() if len(seed) > target.cbor_at]
                    self.search(target, with_replaced_value(seeds, target.cbor_at))
