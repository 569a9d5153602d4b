"""``zconsensus doctor``: each thing that somebody has broken is named, with what mends it."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Mapping
from io import StringIO
from typing import Any
from unittest.mock import patch

import attrs
import msgspec
import pytest
from treq.testing import StubTreq

from tests.kits.cli import CliTestCase, flip, make_log, segments
from tests.kits.node_cluster import NodeTestCase
from zlayer_consensus.cli._output import Output
from zlayer_consensus.cli.cluster import _doctor_node
from zlayer_consensus.cli.cluster._doctor_cluster import examine_cluster, works
from zlayer_consensus.cli.cluster._doctor_node import examine_node, load_node, silent_process
from zlayer_consensus.cli.cluster._finding import Finding, show_findings
from zlayer_consensus.cli.cluster._survey import Response
from zlayer_consensus.daemon.api._resource import client_resource
from zlayer_consensus.daemon.config._model import NodeConfig
from zlayer_consensus.demo._local_cluster import free_ports
from zlayer_consensus.errors import ClusterUnreachable, ExitCode, RequestRefused
from zlayer_consensus.status import CertificateStatus, ClientRights, ClusterStatus, Problem, Status
from zlayer_consensus.storage import MemLogStore, RealFileSystem
from zlayer_consensus.tls import CertificateAuthority


def status_of(response: Response) -> Status:
    assert response.status is not None
    return response.status


def change(responses: dict[int, Response], node_id: int, /, **fields: Any) -> None:
    """Change fields in the status of one node."""
    response = responses[node_id]
    responses[node_id] = attrs.evolve(response, status=msgspec.structs.replace(status_of(response), **fields))


class ClusterTests(NodeTestCase):
    """Three members say how they are; one of them is changed."""

    def answers(self, *, silent: tuple[int, ...] = (), ids: tuple[int, ...] = ()) -> dict[int, Response]:
        found = {}
        for node_id in ids or self.ids:
            if node_id in silent:
                found[node_id] = Response(f"client{node_id}:8000", error=ClusterUnreachable({"": "refused"}))
                continue
            http: Any = StubTreq(client_resource(self.cluster.nodes[node_id], None, clock=self.cluster.clock))
            asked = http.get("http://127.0.0.1/v1/status")
            http.flush()
            status = msgspec.json.decode(self.successResultOf(self.successResultOf(asked).content()), type=Status)
            found[node_id] = Response(f"client{node_id}:8000", status, now_ms=status.time_ms)
        return found

    def with_view_of(self, node: Any, answers: dict[int, Response]) -> dict[int, Response]:
        """Adds which members a node reaches."""
        http: Any = StubTreq(client_resource(node, None, clock=self.cluster.clock))
        asked = http.get("http://127.0.0.1/v1/cluster")
        http.flush()
        self.cluster.run(2.1)
        http.flush()
        state = msgspec.json.decode(self.successResultOf(self.successResultOf(asked).content()), type=ClusterStatus)
        return {**answers, node.node_id: attrs.evolve(answers[node.node_id], others=state.members)}

    def findings(self, answers: Mapping[int, Response]) -> list[str]:
        """Returns code, subject and problem of each finding."""
        found, names = examine_cluster([*answers.values()]), {int(code): code.name for code in ExitCode}
        return [f"{names[each.exit_code]} {each.subject} {each.problem}" for each in found]

    def expect(self, finding: str, node_id: int, /, **fields: Any) -> None:
        """Changes the status of a node, and expects one finding."""
        answers = self.answers()
        change(answers, node_id, **fields)
        [found] = self.findings(answers)
        self.assertTrue(found.startswith(finding), found)

    def test_a_healthy_cluster(self) -> None:
        self.cluster.run(5)
        self.assertEqual(self.findings(self.answers()), [])

    def test_a_member_is_down(self) -> None:
        self.cluster.run(5)
        follower = self.follower.node_id
        [found] = examine_cluster([*self.answers(silent=(follower,)).values()])
        self.assertEqual(found.subject, f"node-{follower} (client{follower}:8000)")
        self.assertIn("If one more is lost, the cluster stops", found.consequence)

    def test_a_member_at_another_address(self) -> None:
        """Waiting does not help: the others look for it where it was."""
        self.cluster.run(5)
        moved = self.follower.node_id
        self.cluster.crash(moved)
        self.cluster.addresses[moved] = "new:7000"
        self.cluster.make(moved)
        self.cluster.run(20)
        [found] = (each for each in examine_cluster([*self.answers().values()]) if "looks for it" in each.problem)
        self.assertEqual(found.subject, f"node-{moved} (client{moved}:8000)")
        self.assertIn(f"zconsensus member move {moved} new:7000", found.remedy)

    def test_members_with_the_same_problem_share_a_finding(self) -> None:
        self.cluster.run(5)
        answers = self.answers()
        for node_id in self.ids:
            change(answers, node_id, problems=(Problem("stalled", "warning", "stalled"),))
        failure = Finding(ExitCode.UNAVAILABLE, "The cluster", "has no leader", "", "wait\nmore")
        stream = StringIO()
        show_findings([*examine_cluster([*answers.values()]), failure], Output(False, False, stream))
        first, remedy, more, second, alike, *_ = stream.getvalue().splitlines()
        self.assertEqual(
            [first, remedy, more], ["error    The cluster has no leader", f"{'':9}-> wait", f"{'':12}more"]
        )
        self.assertTrue(second.startswith("warning  node-1 (client1:8000) stalled"))
        self.assertEqual(alike.strip(), "The same holds for node-2 (client2:8000), node-3 (client3:8000).")

    def test_a_member_does_not_know_the_token(self) -> None:
        """It works all the same."""
        self.cluster.run(5)
        follower = self.follower.node_id
        answers = self.answers(silent=(follower,))
        answers[follower] = attrs.evolve(answers[follower], error=RequestRefused("unauthorized", "", {}))
        [found] = examine_cluster([*answers.values()])
        self.assertIn("--token-file", found.remedy)

    def test_no_majority(self) -> None:
        """It is said once, and not again for each member that is not ready."""
        others = tuple(node.node_id for node in self.cluster.followers())
        for node_id in others:
            self.cluster.stop(node_id)
        self.cluster.run(20)
        found = self.findings(self.answers(silent=others))
        self.assertEqual(found[0], "UNAVAILABLE The cluster has no majority: 1 of 3 voters respond")
        self.assertEqual(len(found), 3)

    def test_a_majority_that_has_just_died(self) -> None:
        """The survivor still calls itself ready."""
        self.cluster.run(5)
        survivor = self.leader
        dead = tuple(node.node_id for node in self.cluster.followers())
        for node_id in dead:
            self.cluster.crash(node_id)
        answers = self.answers(silent=dead)
        self.assertTrue(status_of(answers[survivor.node_id]).ready)
        self.assertFalse(works([*answers.values()]), "also if the survivor does not say whom it reaches")
        answers = self.with_view_of(survivor, answers)
        self.assertFalse(works([*answers.values()]))
        self.assertEqual(self.findings(answers)[0], "UNAVAILABLE The cluster has no majority: 1 of 3 voters respond")

    def test_a_leader_that_has_just_died(self) -> None:
        self.cluster.run(5)
        dead = self.leader.node_id
        self.cluster.crash(dead)
        answers = self.answers(silent=(dead,))
        self.assertFalse(works([*answers.values()]))
        self.assertIn("The cluster has no leader", self.findings(answers)[0])

    def test_members_that_reach_this_machine_but_not_each_other(self) -> None:
        self.cluster.run(5)
        leader, answers = self.leader, self.answers()
        for node in self.cluster.followers():
            self.cluster.crash(node.node_id)  # after they have answered here
        self.assertFalse(works([*self.with_view_of(leader, answers).values()]))

    def test_only_one_member_can_be_reached_from_here(self) -> None:
        """It is ready, so the cluster has a majority. What this machine reaches says nothing about that."""
        self.cluster.run(5)
        others = tuple(node.node_id for node in self.cluster.followers())
        answers = self.answers(silent=others)
        for finding in examine_cluster([*answers.values()]):
            self.assertNotIn("majority", finding.problem)
            self.assertNotIn("restore", finding.remedy)
        answers = self.with_view_of(self.leader, answers)
        self.assertTrue(works([*answers.values()]))
        self.assertEqual(
            self.findings(answers),
            [f"HARMLESS node-{each} (client{each}:8000) cannot be reached from here: refused" for each in others],
        )

    def test_a_member_that_lets_in_everybody(self) -> None:
        """The tokens of the others protect nothing then."""
        self.cluster.run(5)
        answers = self.answers()
        for node_id in self.ids:
            self.assertTrue(status_of(answers[node_id]).open)
            change(answers, node_id, open=node_id == 2)
        [found] = self.findings(answers)
        self.assertTrue(
            found.startswith("CONFIGURATION node-2 (client2:8000) accepts requests without authentication"), found
        )

    def test_a_member_that_refuses_the_token(self) -> None:
        self.cluster.run(5)
        answers = self.answers(silent=(2,))
        answers[2] = attrs.evolve(answers[2], error=RequestRefused("unauthorized", "it needs a token", {}))
        [found] = examine_cluster([*answers.values()])
        self.assertIn("name the file with your token", found.remedy)

    def test_a_client_whose_rights_differ(self) -> None:
        self.cluster.run(5)
        answers = self.answers()
        reader, operator = ClientRights(("shop/",), (), False), ClientRights(("shop/",), ("",), True)
        for node_id in self.ids:
            change(answers, node_id, rights={"shop": operator if node_id == 2 else reader})
        [found] = self.findings(answers)
        self.assertIn("CONFIGURATION The client shop does not have the same rights everywhere", found)
        self.assertIn("read=shop/,write,administer at node-2 (client2:8000)", found)
        self.assertIn("read=shop/ at node-1 (client1:8000), node-3 (client3:8000)", found)

    def test_a_revocation_list_that_has_not_reached_every_member(self) -> None:
        self.cluster.run(5)
        answers = self.answers()
        for node_id, count in zip(self.ids, (2, 1, None), strict=True):
            change(answers, node_id, certificates={"peer": CertificateStatus(0, count)})
        found = "CONFIGURATION node-{0} (client{0}:8000) knows {1} revoked certificates in [tls.peer], and another "
        found += "member knows 2"
        self.assertEqual(self.findings(answers), [found.format(2, 1), found.format(3, 0)])

    def test_an_address_that_no_member_has_any_more(self) -> None:
        """The node's configuration still names it, for example after a restore without this member."""
        self.cluster.run(5)
        former = Response("client9:8000", error=ClusterUnreachable({"": "refused"}))
        self.assertEqual(self.findings({**self.answers(), 9: former}), [])

    def test_a_cluster_that_waits_for_its_first_start(self) -> None:
        answers = self.answers()
        problem = Problem("not_ready", "error", "is not ready: the node is not a member yet", exit_code=14)
        for node_id in self.ids:
            change(answers, node_id, members=(), leader_id=None, role="learner", ready=False, problems=(problem,))
        self.assertEqual(self.findings(answers), ["UNAVAILABLE The cluster is not bootstrapped"])

    def test_nobody_answers(self) -> None:
        self.assertEqual(len(self.findings(self.answers(silent=(1, 2, 3)))), 3)

    def test_a_node_that_waits_to_be_added(self) -> None:
        """Its configuration names no client address of a member, so that it is the only one to answer."""
        self.cluster.run(5)
        _ = self.cluster.make(8).join([self.cluster.address(1)]).addErrback(lambda _: None)
        self.cluster.run(1)
        answers = self.answers(ids=(8,))
        for asked in (answers, self.answers() | answers):
            [found] = examine_cluster([*asked.values()])
            self.assertEqual(found.subject, "node-8 (client8:8000)")
            self.assertEqual(found.problem, "is not a member: it waits to be added to the cluster")
            self.assertEqual(found.remedy, f"zconsensus member add 8 {self.cluster.address(8)}")

    def test_a_majority_that_has_lost_its_data(self) -> None:
        """Nobody can replace a member then."""
        self.cluster.run(5)
        victims = [node.node_id for node in self.cluster.followers()]
        for node_id in victims:
            self.cluster.crash(node_id)
        for node_id in victims:
            node = self.cluster.make(node_id, log=MemLogStore(node_id, random_bytes=self.cluster.random.randbytes))
            _ = node.bootstrap([self.cluster.member(each) for each in self.ids]).addErrback(lambda _: None)
        self.cluster.run(20)
        answers = self.answers()
        first, *others = examine_cluster([*answers.values()])
        self.assertIn("zconsensus restore", first.remedy)
        self.assertEqual(["data directory is empty" in each.problem for each in others], [True, True])
        for each in (*others, *examine_cluster([answers[victims[0]]])):
            self.assertIn("mount its volume", each.remedy)
            self.assertNotIn("member replace", each.remedy)

    def test_a_cluster_that_survives_no_loss(self) -> None:
        self.cluster.run(5)
        for voters in (1, 2):
            answers = self.answers(ids=(self.leader.node_id,))
            others = [
                each for each in status_of(answers[self.leader.node_id]).members if each.id != self.leader.node_id
            ]
            own = status_of(answers[self.leader.node_id]).member(self.leader.node_id)
            change(answers, self.leader.node_id, members=(own, *others[: voters - 1]))
            *_, found = (each for each in examine_cluster([*answers.values()]) if each.subject == "The cluster")
            self.assertIn(f"has only {voters} voter", found.problem)
            self.assertIn("zconsensus init DIRECTORY --join", found.remedy)

    def test_problem_of_a_member_is_shown_as_it_reports_it(self) -> None:
        node = self.follower
        node.repeat("counting", lambda: "the file is empty", 1.0)
        self.cluster.run(5)
        [found], [problem] = examine_cluster([*self.answers().values()]), node.metrics().problems
        who = f"node-{node.node_id} (client{node.node_id}:8000)"
        self.assertEqual(found, Finding(1, who, "fails at counting: the file is empty", "", problem.remedy))

    def test_differences_between_members_are_found(self) -> None:
        self.cluster.run(5)
        node_id, later = self.follower.node_id, status_of(self.answers()[1]).time_ms + 600_000
        self.expect(f"HARMLESS node-{node_id} (client{node_id}:8000) has a clock ", node_id, time_ms=later)
        self.expect("HARMLESS The members have different versions: ", node_id, version="0.0.1")
        self.expect(f"CONFIGURATION client{node_id}:8000 belongs to another cluster", node_id, cluster_id="00", term=0)

    def test_node_without_data_does_not_hide_the_member_with_its_id(self) -> None:
        self.cluster.run(5)
        answers = self.answers()
        change(answers, 1, problems=(Problem("stalled", "warning", "has stalled"),))
        lost = Problem("no_data", "error", "has no data", exit_code=4)
        blank = Status(node_id=1, name="new", problems=(lost,))
        self.assertEqual(
            self.findings(answers | {9: Response("new:8000", blank)}),
            ["HARMLESS node-1 (client1:8000) has stalled", "DATA_DIRECTORY new (new:8000) has no data"],
        )


class NodeTests(CliTestCase):
    """A node that does not start, or will not work."""

    def setUp(self) -> None:
        super().setUp()
        peer, client = free_ports(2)
        self.run_program("init", self.root / "cluster", "node-1", "--peer-port", peer, "--client-port", client)
        self.folder = self.root / "cluster" / "node-1"
        self.config = self.folder / "node.toml"
        self.ports = {"peer": peer, "client": client}
        disk = patch.object(_doctor_node, "_write_time", return_value=0.001)
        disk.start()
        self.addCleanup(disk.stop)

    def doctor(self, expected: str, exit_code: ExitCode) -> None:
        """Expects a finding, which comes first."""
        found = self.run_program("doctor", "--config", self.config, "--json", exit_code=exit_code).stdout
        first, *_, last = map(json.loads, found.splitlines())
        self.assertIn(expected, f"{first['subject']} {first['problem']}")
        self.assertTrue(first["remedy"])
        self.assertEqual((last["kind"], last["exit_code"]), ("verdict", exit_code))

    def replace(self, old: str, new: str) -> None:
        text = self.config.read_text()
        self.assertIn(old, text)
        self.config.write_text(text.replace(old, new))

    def test_nothing_is_wrong(self) -> None:
        self.assertIn("nothing is wrong", self.run_program("doctor", "--config", self.config).stdout)

    def test_system_that_refuses_bbr(self) -> None:
        with patch.object(_doctor_node, "use_bbr", return_value="it is forbidden"):
            self.assertIn("nothing is wrong", self.run_program("doctor", "--config", self.config).stdout)
            with patch.dict(os.environ, ZCONSENSUS_RAFT__PROFILE="wan"):
                self.doctor("asks for BBR as TCP's congestion control, but it is forbidden", ExitCode.HARMLESS)

    def test_a_wrong_setting(self) -> None:
        self.replace("id = 1\n", "idd = 1\n")
        self.doctor('node.idd: unknown key; did you mean "id"?', ExitCode.CONFIGURATION)

    def test_a_key_that_everybody_can_read(self) -> None:
        (self.folder / "key.pem").chmod(0o644)
        self.doctor("is accessible to every user of this machine; run chmod o= on it", ExitCode.CONFIGURATION)

    @pytest.mark.slow
    def test_a_key_that_the_node_cannot_read(self) -> None:
        """Root examines it, and the node runs as the owner of its data directory."""
        (self.folder / "data").mkdir()
        self.give_away()
        os.chown(self.folder / "key.pem", 0, 0)
        self.doctor('tls.peer.key = "key.pem": cannot be read: Permission denied', ExitCode.CONFIGURATION)

    def test_a_data_directory_for_everybody(self) -> None:
        (self.folder / "data").mkdir()
        (self.folder / "data").chmod(0o777)
        self.doctor("every user may write to it", ExitCode.DISK_FAILED)

    def test_certificates(self) -> None:
        for path in self.folder.glob("*.pem"):
            path.unlink()
        authority = CertificateAuthority(str(self.root / "other"))
        authority.issue({"node-2": []})
        for path in (self.root / "other" / "node-2").iterdir():
            shutil.copy(path, self.folder)
        self.doctor("belongs to the member node-2, and this node is node-1", ExitCode.CONFIGURATION)

    def test_a_port_in_use(self) -> None:
        with socket.create_server(("127.0.0.1", self.ports["client"])):
            self.doctor("cannot be used: Address already in use", ExitCode.ADDRESS_IN_USE)

    def test_a_udp_port_in_use(self) -> None:
        """It only matters with QUIC. The other program allows sharing the port, which a node does not ask for."""
        with socket.socket(type=socket.SOCK_DGRAM) as other:
            other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            other.bind(("127.0.0.1", self.ports["peer"]))
            self.assertIn("nothing is wrong", self.run_program("doctor", "--config", self.config).stdout)
            self.replace("[node]\n", '[node]\ntransport = "quic"\n')
            shown = self.run_program("doctor", "--config", self.config, exit_code=ExitCode.ADDRESS_IN_USE).stdout
        self.assertIn("Address already in use (the UDP port, for QUIC)", shown)
        self.assertIn(f"ss -lunp 'sport = :{self.ports['peer']}'", shown)
        self.assertIn("nothing is wrong", self.run_program("doctor", "--config", self.config).stdout)

    def test_node_that_does_not_start_is_referred_to_its_log(self) -> None:
        make_log(self.folder / "data")
        flip(segments(self.folder / "data")[0], 600)
        shown = self.run_program("doctor", "--config", self.config, exit_code=ExitCode.UNAVAILABLE).stdout
        self.assertRegex(shown, "error +This node, node-1, is not running\n.* the last lines of its log say why")

    def test_the_data_of_another_node(self) -> None:
        make_log(self.folder / "data", node_id=2)
        self.replace('name = "node-1"\ndata_dir', 'name = "other"\ndata_dir')
        self.doctor("node", ExitCode.CONFIGURATION)

    def test_a_full_and_a_slow_disk(self) -> None:
        usage = shutil.disk_usage(self.root)._replace(free=10**6)
        with patch.object(shutil, "disk_usage", return_value=usage):
            self.doctor("is on a disk with 1 MB free", ExitCode.DISK_FAILED)
        with patch.object(_doctor_node, "_write_time", return_value=0.05):
            self.doctor("takes 50 ms for a small write", ExitCode.HARMLESS)

    def test_a_data_directory_that_cannot_be_one(self) -> None:
        self.replace('data_dir = "data"', 'data_dir = "/proc/data"')
        with patch.object(_doctor_node, "_write_time", side_effect=FileNotFoundError(2, "No such file or directory")):
            self.doctor(f'{self.config}: node.data_dir = "/proc/data" cannot be used', ExitCode.DISK_FAILED)

    def test_stopped_node_without_data_is_an_error_once_its_cluster_runs(self) -> None:
        """Before the cluster's first start, it is only a note."""
        for responses, severity in (([], "note"), ([Response("127.0.0.1:1", Status(node_id=2))], "error")):
            first, *_ = examine_node(self.node(), responses)
            self.assertEqual((first.problem, first.severity), ("is not running", severity))

    def node(self) -> NodeConfig:
        config = load_node(str(self.config))
        assert isinstance(config, NodeConfig)
        return config

    @pytest.mark.slow
    def test_a_node_that_does_not_answer(self) -> None:
        (self.folder / "data").mkdir(mode=0o700)
        held = RealFileSystem().lock(str(self.folder / "data" / "LOCK"))
        self.addCleanup(held.release)
        self.doctor(f"Process {os.getpid()} is this node, and does not respond", ExitCode.UNAVAILABLE)

    @pytest.mark.slow
    def test_a_suspended_process(self) -> None:
        process = subprocess.Popen(["sleep", "60"])
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        self.assertIn(f"kill -CONT {process.pid}", silent_process(process.pid, "", "").remedy)


class CommandTests(CliTestCase):
    def test_nobody_answers(self) -> None:
        address = f"127.0.0.1:{free_ports(1)[0]}"
        found = self.run_program("doctor", "--endpoints", address, exit_code=ExitCode.UNAVAILABLE)
        self.assertIn(f"{address} does not respond", found.stdout)
