"""Nodes that join by themselves, as ``examples/toolkit/fleet_node.py`` lets them, in real processes."""

from __future__ import annotations

import json
import secrets
import shutil
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any

import pytest

from tests.kits.examples import PROGRAMS, example
from tests.kits.system import child_environment, free_ports, wait_for
from zlayer_consensus import ConsensusError
from zlayer_consensus.blocking import ApplicationClient
from zlayer_consensus.errors import ExitCode
from zlayer_consensus.network._http._headers import caller_headers
from zlayer_consensus.testing._contracts._network import ENVELOPE
from zlayer_consensus.tls import CertificateAuthority, ClientTls

pytestmark = pytest.mark.slow

fleet = example("fleet")
TIMEOUT = 60.0
MACHINES = "abcde"


class Fleet:
    """Machines with one letter as their name. Each has a directory with a certificate, and a port."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self.directory = directory
        self._cleanup = cleanup
        self.addresses = {name: f"127.0.0.1:{port}" for name, port in zip(MACHINES, free_ports(5), strict=True)}
        self.nodes: dict[str, subprocess.Popen[str]] = {}
        self.tokens: list[str] = []
        CertificateAuthority(str(directory)).issue({name: ["127.0.0.1"] for name in MACHINES})
        self._authority = str(directory / "a" / "authority.pem")

    def run(self, name: str, *arguments: str) -> subprocess.Popen[str]:
        command = [sys.executable, str(PROGRAMS["fleet_node.py"]), str(self.directory / name), *arguments]
        with open(self.directory / f"{name}.log", "a") as log:
            process = subprocess.Popen(
                command, env=child_environment(), stdin=subprocess.PIPE, stdout=log, stderr=log, text=True
            )
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        return process

    def log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text()

    def state(self, name: str) -> Path:
        return self.directory / name / "state"

    def client(self, name: str) -> ApplicationClient[Any, Any]:
        url = f"https://{self.addresses[name]}/cluster"
        token = (self.state(name) / "operator.token").read_text()
        return ApplicationClient(fleet.application, [url], tls=ClientTls(self._authority), token=token, timeout=TIMEOUT)

    def init(self) -> None:
        assert self.run("a", "init", self.addresses["a"]).wait(TIMEOUT) == 0, self.log("a")
        self.serve("a")

    def serve(self, *names: str) -> None:
        for name in names:
            self.nodes[name] = self.run(name, "serve")

    def kill(self, name: str) -> None:
        self.nodes[name].kill()
        self.nodes[name].wait()

    def new_token(self, at: str = "a") -> str:
        token = secrets.token_hex(32)
        self.tokens.append(token)
        with self.client(at) as client:
            client.propose(fleet.AddToken(fleet.hash_of(token)))
        return token

    def start_joining(self, name: str, at: str = "a") -> subprocess.Popen[str]:
        """Start the command ``join``, which waits for its token."""
        return self.run(name, "join", self.addresses[name], self.addresses[at])

    def join(self, name: str, at: str = "a") -> int:
        """Register a node with a new token; return its id."""
        joining = self.start_joining(name, at)
        joining.communicate(self.new_token(at), TIMEOUT)
        assert joining.returncode == 0, self.log(name)
        return int(json.loads((self.state(name) / "node.json").read_text())["id"])

    def wait_for_members(self, at: str, voters: set[int], learners: set[int]) -> None:
        def are_as_expected() -> bool:
            with suppress(ConsensusError):  # the node may be starting
                members = client.members()
                return members.voter_ids == voters and members.learner_ids == learners and not members.joint
            return False

        with self.client(at) as client:
            wait_for(f"the voters {voters} and the learners {learners} at {at}", are_as_expected)
            # A node shows a change before it is committed, and until then the leader refuses the next one.
            last = client.status().last.index
            wait_for(f"the commit of entry {last}", lambda: client.status().commit_index >= last)

    @contextmanager
    def request(self, name: str, method: str, path: str, body: str, token: str) -> Iterator[HTTPResponse]:
        content_type = "application/cbor" if path.endswith("/calls") else "application/json"
        headers = {"Content-Type": content_type, "Authorization": f"Bearer {token}"}
        tls = ssl.create_default_context(cafile=self._authority)
        with closing(HTTPSConnection(self.addresses[name], context=tls, timeout=TIMEOUT)) as connection:
            connection.request(method, path, body, headers)
            yield connection.getresponse()

    def accepts_proof_of(self, name: str, secret: str) -> bool:
        headers = {key.decode(): value for key, value in caller_headers("append", ENVELOPE, 1, secret.encode())}
        tls = ssl.create_default_context(cafile=self._authority)
        with closing(HTTPSConnection(self.addresses[name], context=tls, timeout=TIMEOUT)) as connection:
            connection.request("POST", "/raft/append", b"", headers)
            return connection.getresponse().status != 401

    def status_with_a_wrong_token(self, name: str, method: str, path: str) -> int:
        with self.request(name, method, path, "new:7000", secrets.token_hex(32)) as response:
            return response.status

    def check_that_nothing_has_leaked(self, *members_secrets: str) -> None:
        """Kill the nodes. Check that no token or secret is in a Raft log, a snapshot or the output of a program."""
        for name in self.nodes:
            self.kill(name)  # a running node renames and deletes files
        files = [*self.directory.glob("*.log"), *self.directory.glob("*/state/data/**/*")]
        written = b"".join(path.read_bytes().rstrip(b"\0") for path in files if path.is_file())
        assert fleet.hash_of(self.tokens[0]).encode() in written
        for text in (*self.tokens, *members_secrets, "Traceback"):
            assert text.encode() not in written, text


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Fleet]:
    with ExitStack() as cleanup:
        yield Fleet(tmp_path, cleanup)


def test_cluster_grows_to_four_nodes_despite_a_token_used_twice_and_a_node_that_never_starts(machines: Fleet) -> None:
    machines.init()
    secret, after_its_line = (machines.state("a") / "members.secret").read_text().split("\n")
    assert after_its_line == ""

    # Two machines present the same token. The one that gets the id 2 never starts.
    racing = {name: machines.start_joining(name) for name in "de"}
    token = machines.new_token()
    for process in racing.values():
        assert process.stdin is not None
        process.stdin.write(token)
        process.stdin.close()
    winner, loser = sorted(racing, key=lambda name: racing[name].wait(TIMEOUT))
    assert (machines.state(winner) / "members.secret").read_text() == f"{secret}\n"
    assert (machines.state(winner) / "members.secret").stat().st_mode & 0o077 == 0
    assert "403: the token is wrong, has expired, or was used" in machines.log(loser)
    assert not machines.state(loser).exists()
    wait_for("the leader's warning", lambda: "Node 2 is registered, but cannot be added" in machines.log("a"))

    # An address that cannot be resolved does not keep the leader from adding other nodes.
    with machines.request("a", "POST", "/join/", f"..{'x' * 70}:1", machines.new_token()) as response:
        assert json.load(response)["id"] == 3

    # The response to b is lost, so it joins again, and the id 4 stays registered with its address.
    assert machines.join("b") == 4
    shutil.rmtree(machines.state("b"))
    assert machines.join("b") == 5
    machines.serve("b")
    machines.wait_for_members("b", {1}, {5})

    assert machines.join("c", at="b") == 6
    machines.serve("c")
    machines.wait_for_members("c", {1, 5, 6}, set())

    assert machines.join(loser, at="c") == 7
    machines.serve(loser)
    machines.wait_for_members(loser, {1, 5, 6}, {7})

    routes = [("POST", "/raft/append"), ("POST", "/cluster/v1/members"), ("DELETE", "/cluster/v1/members/7")]
    for method, path in [*routes, ("POST", "/cluster/v1/calls")]:
        assert machines.status_with_a_wrong_token("a", method, path) == 401, path
    assert machines.status_with_a_wrong_token("a", "POST", "/join/") == 403

    # The secret is replaced in the steps that the page lists.
    new_secret = secrets.token_hex(32)
    for lines in ([secret, new_secret], [new_secret, secret], [new_secret]):
        for name in machines.nodes:
            draft = machines.state(name) / "draft"
            draft.touch(0o600)
            draft.write_text("\n".join(lines))
            draft.replace(machines.state(name) / "members.secret")
        time.sleep(2)
    assert not machines.accepts_proof_of("a", secret)
    assert machines.accepts_proof_of("a", new_secret)

    # A voter and a learner stop and start again.
    for name in ("a", loser):
        machines.nodes[name].terminate()
        assert machines.nodes[name].wait(TIMEOUT) == 0
    machines.serve("a", loser)
    for name in ("a", loser):
        machines.new_token(at=name)
        machines.wait_for_members(name, {1, 5, 6}, {7})
    machines.check_that_nothing_has_leaked(secret, new_secret)


def test_joins_survive_the_loss_of_the_leader_which_can_then_return_only_as_a_new_node(machines: Fleet) -> None:
    machines.init()
    for name in "bc":
        machines.join(name)
        machines.serve(name)
    machines.wait_for_members("b", {1, 2, 3}, set())

    # The leader dies when d has registered but has not started, and while e asks a follower.
    joining = machines.start_joining("e", at="b")
    assert machines.join("d") == 4
    token = machines.new_token()
    with machines.client("a") as client:
        client.transfer_leadership(1)
    machines.kill("a")
    joining.communicate(token, TIMEOUT)
    assert joining.returncode == 0, machines.log("e")
    machines.serve("d", "e")
    machines.wait_for_members("b", {1, 2, 3, 4, 5}, set())

    # Without its data, the first node creates no second cluster, and init refuses to.
    shutil.rmtree(machines.state("a") / "data")
    machines.serve("a")
    assert machines.run("a", "init", machines.addresses["a"]).wait(TIMEOUT) == 1
    wait_for("the node to look for its cluster", lambda: "has waited for a cluster to join" in machines.log("a"))
    with machines.client("a") as client:
        assert not client.status().cluster_id
    machines.kill("a")

    with machines.client("b") as client:
        client.remove_member(1)
    shutil.rmtree(machines.state("a"))
    assert machines.join("a", at="b") == 6
    machines.serve("a")
    machines.wait_for_members("a", {2, 3, 4, 5, 6}, set())

    with machines.client("b") as client:
        client.remove_member(5)
    assert machines.nodes["e"].wait(TIMEOUT) == ExitCode.REMOVED


def test_token_is_not_sent_to_a_server_whose_certificate_is_from_another_ca(machines: Fleet) -> None:
    machines.init()
    CertificateAuthority(str(machines.directory / "other")).issue({"b": ["127.0.0.1"]})
    shutil.copy(machines.directory / "other" / "b" / "authority.pem", machines.directory / "b")

    machines.start_joining("b").communicate(machines.new_token(), TIMEOUT)
    assert "certificate verify failed" in machines.log("b")
    assert "/join/" not in machines.log("a")
