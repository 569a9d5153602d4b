"""Runs the ``.tac`` file from the documentation in real ``twistd`` processes."""

from __future__ import annotations

import tempfile
from pathlib import Path

from twisted.trial.unittest import TestCase

from tests import ROOT
from tests.kits.real_nodes.forked_cluster import ForkedNode
from tests.kits.system import free_ports


class TacTestCase(TestCase):
    timeout = 60

    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.directory = Path(temporary.name)
        ports = free_ports(9)
        self.peers, self.operators, self.sites = ports[:3], ports[3:6], ports[6:]

    def start(self, number: int, application: str = "") -> ForkedNode:
        log = str(self.directory / f"log{number}")
        folder = ROOT / "examples" / "toolkit"
        text = (folder / "shop.tac").read_text().replace("consensus = ", f"{application}consensus = ")
        text = text.replace("reactor=reactor", 'reactor=reactor, listen={"allow_anonymous": True}')  # for plain HTTP
        # The process is forked from a helper process, which does not have this environment.
        text = f"import sys; sys.path.append({str(folder)!r})\n{text}"
        text = text.replace('os.environ["NODE"]', "os.path.basename(__file__)[0]")
        for shown, ports in (("7000 + n", self.peers), ("8000 + n", self.operators), ("9000 + NUMBER", self.sites)):
            text = text.replace(shown, f"{ports}[{shown[7:]} - 1]")
        (self.directory / f"{number}.tac").write_text(text)
        process_state = ForkedNode(str(self.directory), ["--pidfile=", "-ny", f"{number}.tac"], log, log)
        self.addCleanup(process_state.wait)
        self.addCleanup(process_state.kill)
        return process_state

    def log(self, number: int) -> str:
        path = self.directory / f"log{number}"
        return path.read_text() if path.exists() else ""
