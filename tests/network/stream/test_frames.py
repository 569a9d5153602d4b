"""Received bytes are parsed into frames, however they are split."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.network import request_limits
from zlayer_consensus.network._endpoints import ENDPOINTS
from zlayer_consensus.network._stream._frames import (
    NUMBERS,
    PING,
    REPLY,
    REQUEST,
    BadFrame,
    Frame,
    FrameReader,
    frame_header,
    request_frame_limits,
)

LIMITS = request_frame_limits(request_limits())
VOTE, APPEND = NUMBERS["vote"], NUMBERS["append"]


def encoded(frame: Frame) -> bytes:
    kind, rpc, status, number, body = frame
    return frame_header(kind, rpc, status, number, len(body)) + body


frames = st.one_of(
    st.builds(
        lambda rpc, number, body: (REQUEST, rpc, 0, number, body),
        st.integers(1, len(ENDPOINTS)),
        st.integers(0, (1 << 64) - 1),
        st.binary(max_size=100),
    ),
    st.builds(lambda number: (PING, 0, 0, number, b""), st.integers(0, 9)),
)


class FrameReaderTests(SynchronousTestCase):
    def read(self, reader: FrameReader, data: bytes) -> list[Frame]:
        reader.feed(data)
        return list(iter(reader.next, None))

    @pytest.mark.slow
    @given(st.lists(frames, max_size=8), st.lists(st.integers(0, 900), max_size=8))
    def test_frames_are_parsed_however_data_is_split(self, sent: list[Frame], cuts: list[int]) -> None:
        data = b"".join(map(encoded, sent))
        reader, found, at = FrameReader(LIMITS, lambda *_: True), [], 0
        for cut in [*sorted(cuts), len(data)]:
            found += self.read(reader, data[at:cut])
            at = max(at, min(cut, len(data)))
        self.assertEqual((found, reader.buffered), (sent, 0))

    @pytest.mark.slow
    @given(st.lists(frames, max_size=8), st.integers(0, 3))
    def test_frames_are_kept_until_they_are_read(self, sent: list[Frame], taken: int) -> None:
        """More data may arrive before all frames have been read."""
        data = b"".join(map(encoded, sent))
        reader, found = FrameReader(LIMITS, lambda *_: True), []
        for chunk in (data[: len(data) // 2], data[len(data) // 2 :]):
            reader.feed(chunk)
            for _ in range(taken):
                frame = reader.next()
                found += [] if frame is None else [frame]
        found += self.read(reader, b"")
        self.assertEqual(found, sent)

    def test_oversized_frame_is_refused_from_its_header_alone(self) -> None:
        reader = FrameReader(LIMITS, lambda *_: True)
        reader.feed(frame_header(REQUEST, VOTE, 0, 7, request_limits()["vote"] + 1))
        error = self.assertRaises(BadFrame, reader.next)
        self.assertEqual((error.status, error.rpc, error.number), (413, VOTE, 7))

    def test_unknown_frame_kind_or_rpc_is_refused(self) -> None:
        for kind, rpc in ((REQUEST, 0), (REQUEST, 99), (REPLY, VOTE), (PING, VOTE), (77, 0)):
            reader = FrameReader(LIMITS, lambda *_: True)
            reader.feed(frame_header(kind, rpc, 0, 7, 0))
            self.assertEqual(self.assertRaises(BadFrame, reader.next).status, 404)

    def test_rejected_body_is_skipped_without_buffering(self) -> None:
        """The reader asks its callback once, discards the rejected body as it arrives, and parses the next frame."""
        asked: list[tuple[int, int, int]] = []

        def reject(*head: int) -> bool:
            asked.append(head)  # type: ignore[arg-type]
            return False

        reader = FrameReader(LIMITS, reject)
        unwanted, ping = (REQUEST, APPEND, 0, 7, bytes(1 << 20)), (PING, 0, 0, 8, b"")
        data, found, most = encoded(unwanted) + encoded(ping), [], 0
        for at in range(0, len(data), 1000):
            found += self.read(reader, data[at : at + 1000])
            most = max(most, reader.buffered)
        self.assertEqual((found, asked), ([ping], [(REQUEST, APPEND, 7)]))
        self.assertLess(most, 1000)
