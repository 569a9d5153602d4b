"""Each private name of aioquic that we use still has the effect that we rely on."""

from __future__ import annotations

import re
from pathlib import Path

from zlayer_consensus.network import quic

from .kit import ROUND_TRIP, SERVER, SimulatedCase


class AioquicPrivateApiTests(SimulatedCase):
    def test_server_requests_client_certificate(self) -> None:
        """The server relies on aioquic's ``_initialize`` and ``_request_client_certificate`` to request it."""
        self.assertTrue(self.connect().accepted)

    def test_server_sends_no_session_ticket(self) -> None:
        """Without a session ticket, a caller can neither skip the certificates nor send early data."""
        caller = self.dial()
        self.network.run(1.5 * ROUND_TRIP)
        tickets: list[object] = []
        caller.quic.tls.new_session_ticket_cb = tickets.append
        self.network.run(1)
        self.assertEqual((caller.accepted, tickets), (True, []))

    def test_acknowledgements_are_batched(self) -> None:
        """Four pings get one acknowledgement, because we set aioquic's ``_ack_delay``."""
        caller = self.connect()
        self.network.sent.clear()
        for _ in range(4):
            caller.quic.send_ping(0)
            caller.connection.resumeProducing()
            self.network.run(0.001)
        self.network.run(ROUND_TRIP)
        self.assertEqual([sender == SERVER for _, sender, _ in self.network.sent], [False] * 4 + [True])

    def test_hundreds_of_streams_can_be_open_at_once(self) -> None:
        """Allowing and counting that many streams relies on aioquic's ``_local_max_streams_uni`` and ``_streams``."""
        caller = self.connect()
        for _ in range(300):
            caller.quic.send_stream_data(caller.quic.get_next_available_stream_id(True), b"", end_stream=True)
        self.assertEqual(caller.quic.open_streams, 300)
        caller.connection.resumeProducing()
        self.network.run(1.5 * ROUND_TRIP)
        self.assertEqual(caller.quic.open_streams, 0)

    def test_sent_bytes_are_unacknowledged_and_reduce_the_free_window_until_the_ack_arrives(self) -> None:
        """Both numbers come from private attributes of aioquic: ``sender._buffer`` and ``_loss``."""
        caller = self.connect()
        stream, free = caller.quic.get_next_available_stream_id(True), caller.quic.window_room
        caller.quic.send_stream_data(stream, bytes(5000))
        caller.connection.resumeProducing()
        self.network.run(ROUND_TRIP / 2)
        self.assertEqual(caller.quic.unacknowledged(stream), 5000)
        self.assertApproximates(caller.quic.window_room, free - 5000, 300)
        self.network.run(ROUND_TRIP)
        self.assertEqual((caller.quic.unacknowledged(stream), caller.quic.window_room), (0, free))

    def test_only_the_aioquic_adapter_module_uses_private_attributes(self) -> None:
        private = re.compile(r"^(?!from ).*\w(?<!\bself)\._[a-z]", re.MULTILINE)
        users = [path.name for path in Path(quic.__file__).parent.glob("*.py") if private.search(path.read_text())]
        self.assertEqual(users, ["_aioquic.py"])
