"""Each private name of aioquic that we use still has the effect that we rely on."""

from __future__ import annotations

import re
from pathlib import Path

from zlayer_consensus.network import quic

from .kit import ROUND_TRIP, SERVER, SimulatedCase


class PrivateNamesTests(SimulatedCase):
    def test_server_requests_client_certificate(self) -> None:
        """This relies on ``_initialize`` and ``_request_client_certificate``."""
        self.assertTrue(self.connect().accepted)

    def test_server_sends_no_session_ticket(self) -> None:
        """Without one, a caller can neither skip the certificates nor send early data."""
        caller = self.dial()
        self.network.run(1.5 * ROUND_TRIP)
        tickets: list[object] = []
        caller.quic.tls.new_session_ticket_cb = tickets.append
        self.network.run(1)
        self.assertEqual((caller.accepted, tickets), (True, []))

    def test_acknowledgements_are_batched(self) -> None:
        """This relies on ``_ack_delay``."""
        caller = self.connect()
        self.network.sent.clear()
        for _ in range(4):
            caller.quic.send_ping(0)
            caller.connection.resumeProducing()
            self.network.run(0.001)
        self.network.run(ROUND_TRIP)
        self.assertEqual([sender == SERVER for _, sender, _ in self.network.sent], [False] * 4 + [True])

    def test_hundreds_of_streams_can_be_open_at_once(self) -> None:
        """This relies on ``_local_max_streams_uni`` and ``_streams``."""
        caller = self.connect()
        for _ in range(300):
            caller.quic.send_stream_data(caller.quic.get_next_available_stream_id(True), b"", end_stream=True)
        self.assertEqual(caller.quic.open_streams, 300)
        caller.connection.resumeProducing()
        self.network.run(1.5 * ROUND_TRIP)
        self.assertEqual(caller.quic.open_streams, 0)

    def test_unacknowledged_bytes_and_free_window_are_tracked(self) -> None:
        """This relies on ``sender._buffer`` and ``_loss``."""
        caller = self.connect()
        stream, free = caller.quic.get_next_available_stream_id(True), caller.quic.window_room
        caller.quic.send_stream_data(stream, bytes(5000))
        caller.connection.resumeProducing()
        self.network.run(ROUND_TRIP / 2)
        self.assertEqual(caller.quic.unacknowledged(stream), 5000)
        self.assertApproximates(caller.quic.window_room, free - 5000, 300)
        self.network.run(ROUND_TRIP)
        self.assertEqual((caller.quic.unacknowledged(stream), caller.quic.window_room), (0, free))

    def test_other_modules_use_no_private_names(self) -> None:
        private = re.compile(r"^(?!from ).*\w(?<!\bself)\._[a-z]", re.MULTILINE)
        users = [path.name for path in Path(quic.__file__).parent.glob("*.py") if private.search(path.read_text())]
        self.assertEqual(users, ["_aioquic.py"])
