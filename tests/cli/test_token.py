"""``zconsensus token`` says what to do at a port that has no header to give."""

from __future__ import annotations

import threading
from socketserver import StreamRequestHandler, TCPServer

import pytest
from click.testing import CliRunner

from zlayer_consensus.cli import program
from zlayer_consensus.errors import ExitCode


@pytest.mark.parametrize(
    ("response", "advice"),
    [
        pytest.param(b"", "If it uses TLS", id="TLS"),
        pytest.param(b"HTTP/1.1 404 Not Found\r\n\r\n", "name the node's address for clients", id="port for members"),
    ],
)
def test_error_at_another_kind_of_port_names_the_way_out(response: bytes, advice: str) -> None:
    class Port(StreamRequestHandler):
        def handle(self) -> None:
            while self.rfile.readline().strip():
                pass
            self.wfile.write(response)

    with TCPServer(("127.0.0.1", 0), Port) as server:
        serving = threading.Thread(target=server.handle_request, daemon=True)
        serving.start()
        found = CliRunner().invoke(program, ["token", f"127.0.0.1:{server.server_address[1]}"])
        serving.join(60)

    assert (found.exit_code, found.stdout) == (ExitCode.UNAVAILABLE, "")
    assert advice in found.stderr
