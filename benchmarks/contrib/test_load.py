"""Tests for the load generator, against a server with scripted responses."""

import socket
import threading
from collections.abc import Sequence

import pytest
from twisted.trial.unittest import SynchronousTestCase

from ._load import Load, send

_REQUEST = b"GET / HTTP/1.1\r\n\r\n"


@pytest.mark.slow
class LoadGeneratorTests(SynchronousTestCase):
    def load(self, packets: Sequence[bytes], requests: int = 1) -> Load:
        """Send requests on one connection to a server that responds to each with these packets."""
        listener = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(listener.close)

        def serve() -> None:
            connection, _ = listener.accept()
            with connection:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while connection.recv(1 << 16) and packets:
                    for packet in packets:
                        connection.sendall(packet)

        server = threading.Thread(target=serve)
        server.start()
        self.addCleanup(server.join)
        return send(listener.getsockname(), [_REQUEST], 1, 60.0, requests)

    def test_each_request_is_sent_once_even_if_one_connection_stalls(self) -> None:
        listener = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(listener.close)
        requests, seen = [b"%d" % number for number in range(10)], []

        def serve() -> None:
            with listener.accept()[0] as quick, listener.accept()[0] as stalled:
                for connection in [quick] * 9 + [stalled]:
                    seen.append(connection.recv(100))
                    connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

        server = threading.Thread(target=serve)
        server.start()
        send(listener.getsockname(), requests, 2, 60.0, len(requests))
        server.join()
        self.assertEqual(sorted(seen), requests)

    def test_one_latency_is_recorded_for_each_response_with_a_content_length(self) -> None:
        load = self.load([b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nbody"], requests=3)
        self.assertEqual((len(load.latencies), load.refused.total()), (3, 0))

    def test_one_latency_is_recorded_for_each_response_split_across_packets(self) -> None:
        load = self.load([b"HTTP/1.1 200 OK\r\nConte", b"nt-Length: 4\r\n\r\nbo", b"dy"], requests=3)
        self.assertEqual((len(load.latencies), load.refused.total()), (3, 0))

    def test_one_latency_is_recorded_for_each_chunked_response(self) -> None:
        head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
        load = self.load([head, b"4\r\nbody\r\n0\r", b"\n\r\n"], requests=3)
        self.assertEqual((len(load.latencies), load.refused.total()), (3, 0))

    def test_request_is_recorded_with_status_0_if_the_server_closes_without_responding(self) -> None:
        load = self.load([], requests=2)
        self.assertEqual((load.latencies, load.refused), ([], {0: 1}))

    def test_error_responses_are_counted_by_status_without_a_latency(self) -> None:
        load = self.load([b"HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n"], requests=2)
        self.assertEqual((load.latencies, load.refused), ([], {503: 2}))
