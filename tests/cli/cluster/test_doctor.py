"""Tests for ``zconsensus doctor``, which names each problem and its remedy."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping
from io import StringIO
from typing import Any
from unittest.mock import patch

import attrs
import msgspec
import pytest
from treq.testing import StubTreq

from tests.kits.cli import CliTestCase, flip, make_log, segments
from tests.kits.simulated_nodes.node_cluster import NodeTestCase
from tests.kits.system import free_ports
from tests.kits.web.hosts import PLAIN, client_resource
from zlayer_consensus.cli._cluster import _doctor_node
from zlayer_consensus.cli._cluster._doctor_cluster import examine_cluster, examine_setup, works
from zlayer_consensus.cli._cluster._doctor_node import examine_node, load_node, silent_process
from zlayer_consensus.cli._cluster._survey import Response
from zlayer_consensus.cli._finding import Finding, show_findings
from zlayer_consensus.cli._output import Output
from zlayer_consensus.daemon._config._model import NodeConfig
from zlayer_consensus.errors import ClusterUnreachable, ExitCode, RequestRefused
from zlayer_consensus.status import (
    BackupStatus,
    CertificateStatus,
    ClientRights,
    ClusterStatus,
    Problem,
    Status,
)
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
    """Findings about a cluster, derived from the status that its three members report."""

    def responses(self, *, silent: tuple[int, ...] = (), ids: tuple[int, ...] = ()) -> dict[int, Response]:
        found = {}
        for node_id in ids or self.ids:
            if node_id in silent:
                found[node_id] = Response(f"client{node_id}:8000", error=ClusterUnreachable({"": "refused"}))
                continue
            http: Any = StubTreq(client_resource(self.cluster.nodes[node_id], PLAIN, clock=self.cluster.clock))
            request = http.get("http://127.0.0.1/v1/status")
            http.flush()
            status = msgspec.json.decode(self.successResultOf(self.successResultOf(request).content()), type=Status)
            found[node_id] = Response(f"client{node_id}:8000", status, now_ms=status.time_ms)
        return found

    def with_view_of(self, node: Any, responses: dict[int, Response]) -> dict[int, Response]:
        """Adds which members a node reaches."""
        http: Any = StubTreq(client_resource(node, PLAIN, clock=self.cluster.clock))
        request = http.get("http://127.0.0.1/v1/cluster")
        http.flush()
        self.cluster.run(2.1)
        http.flush()
        state = msgspec.json.decode(self.successResultOf(self.successResultOf(request).content()), type=ClusterStatus)
        return {**responses, node.node_id: attrs.evolve(responses[node.node_id], others=state.members)}

    def findings(self, responses: Mapping[int, Response]) -> list[str]:
        """Returns code, subject and problem of each finding."""
        found, names = examine_cluster([*responses.values()]), {int(code): code.name for code in ExitCode}
        return [f"{names[each.exit_code]} {each.subject} {each.problem}" for each in found]

    def expect(self, finding: str, node_id: int, /, **fields: Any) -> None:
        """Changes the status of a node, and expects one finding."""
        responses = self.responses()
        change(responses, node_id, **fields)
        [found] = self.findings(responses)
        self.assertTrue(found.startswith(finding), found)

    @pytest.mark.slow
    def test_healthy_cluster_has_no_findings(self) -> None:
        self.cluster.run(5)
        self.assertEqual(self.findings(self.responses()), [])

    @pytest.mark.slow
    def test_cluster_without_backups_is_reported_only_if_all_members_say_so(self) -> None:
        responses = self.responses()
        [found] = examine_setup([*responses.values()])
        self.assertEqual((found.severity, found.problem), ("warning", "has no member that takes backups"))
        change(responses, 2, backup=BackupStatus("", 0))
        for each in responses, self.responses(silent=(2,)):
            self.assertEqual([*examine_setup([*each.values()])], [])

    @pytest.mark.slow
    def test_member_that_is_down_is_reported_with_the_risk_to_the_quorum(self) -> None:
        self.cluster.run(5)
        follower = self.follower.node_id
        [found] = examine_cluster([*self.responses(silent=(follower,)).values()])
        self.assertEqual(found.subject, f"node-{follower} (client{follower}:8000)")
        self.assertIn("If one more is lost, the cluster stops", found.consequence)

    @pytest.mark.slow
    def test_cluster_without_a_leader_is_told_the_way_out_if_a_member_stands_aside(self) -> None:
        responses = self.responses(silent=(self.leader.node_id,))
        follower = self.follower.node_id
        change(responses, follower, problems=(Problem("stands_aside", "error", "stands aside", "", "", "", 7),))

        found = next(examine_cluster([*responses.values()]))
        self.assertIn(f"has no leader, and cannot elect node-{follower}", found.problem)
        self.assertIn(f"the one that led last. A restart of node-{follower}", found.remedy)
        self.assertRegex(found.remedy, "digest_interval = 0.*its state then counts as right")

    @pytest.mark.slow
    def test_member_without_a_client_address_is_reported_if_the_others_do_not_reach_it(self) -> None:
        """Embedded nodes need not have one, and then cannot be asked directly."""
        leader = self.leader
        follower = self.follower

        def findings() -> list[Finding]:
            responses = self.with_view_of(leader, self.responses(ids=(leader.node_id,)))
            [response] = responses.values()
            members = tuple(msgspec.structs.replace(each, client_address="") for each in status_of(response).members)
            status = msgspec.structs.replace(status_of(response), members=members)
            others = [msgspec.structs.replace(each, client_address="") for each in response.others]
            return [*examine_cluster([attrs.evolve(response, status=status, others=others)])]

        self.cluster.run(5)
        self.assertEqual(findings(), [])

        self.cluster.crash(follower.node_id)
        self.cluster.run(5)
        [found] = findings()
        self.assertEqual(found.exit_code, ExitCode.UNAVAILABLE)
        self.assertEqual(found.subject, f"node-{follower.node_id} ({follower.peer_address})")
        self.assertIn("If one more is lost, the cluster stops", found.consequence)

    @pytest.mark.slow
    def test_doctor_suggests_member_move_for_a_member_at_a_new_address(self) -> None:
        """Waiting does not help, because the other members still use the old address."""
        self.cluster.run(5)
        moved = self.follower.node_id
        self.cluster.crash(moved)
        self.cluster.addresses[moved] = "new:7000"
        self.cluster.make(moved)
        self.cluster.run(20)
        [found] = (each for each in examine_cluster([*self.responses().values()]) if "looks for it" in each.problem)
        self.assertEqual(found.subject, f"node-{moved} (client{moved}:8000)")
        self.assertIn(f"zconsensus member move {moved} new:7000", found.remedy)

    @pytest.mark.slow
    def test_doctor_reports_a_problem_shared_by_several_members_once(self) -> None:
        self.cluster.run(5)
        responses = self.responses()
        for node_id in self.ids:
            change(responses, node_id, problems=(Problem("stalled", "warning", "stalled"),))
        failure = Finding(ExitCode.UNAVAILABLE, "The cluster", "has no leader", "", "wait\nmore")
        stream = StringIO()
        show_findings([*examine_cluster([*responses.values()]), failure], Output(False, False, stream))
        first, remedy, more, second, same, *_ = stream.getvalue().splitlines()
        self.assertEqual(
            [first, remedy, more], ["error    The cluster has no leader", f"{'':9}-> wait", f"{'':12}more"]
        )
        self.assertTrue(second.startswith("warning  node-1 (client1:8000) stalled"))
        self.assertEqual(same.strip(), "The same holds for node-2 (client2:8000), node-3 (client3:8000).")

    @pytest.mark.slow
    def test_doctor_suggests_token_file_if_a_member_rejects_the_token(self) -> None:
        """The member itself is healthy."""
        self.cluster.run(5)
        follower = self.follower.node_id
        responses = self.responses(silent=(follower,))
        responses[follower] = attrs.evolve(responses[follower], error=RequestRefused("unauthorized", "", {}))
        [found] = examine_cluster([*responses.values()])
        self.assertIn("--token-file", found.remedy)
        self.assertIn("name the file with your token", found.remedy)

    @pytest.mark.slow
    def test_lost_majority_is_reported_once(self) -> None:
        """It is not repeated for each member that is not ready."""
        others = tuple(node.node_id for node in self.cluster.followers())
        for node_id in others:
            self.cluster.stop(node_id)
        self.cluster.run(20)
        found = self.findings(self.responses(silent=others))
        self.assertEqual(found[0], "UNAVAILABLE The cluster has no majority: 1 of 3 voters respond")
        self.assertEqual(len(found), 3)

    @pytest.mark.slow
    def test_lost_majority_is_reported_even_if_remaining_member_is_still_ready(self) -> None:
        self.cluster.run(5)
        survivor = self.leader
        dead = tuple(node.node_id for node in self.cluster.followers())
        for node_id in dead:
            self.cluster.crash(node_id)
        responses = self.responses(silent=dead)
        self.assertTrue(status_of(responses[survivor.node_id]).ready)
        self.assertFalse(works([*responses.values()]), "also if the survivor does not say whom it reaches")
        responses = self.with_view_of(survivor, responses)
        self.assertFalse(works([*responses.values()]))
        self.assertEqual(self.findings(responses)[0], "UNAVAILABLE The cluster has no majority: 1 of 3 voters respond")

    @pytest.mark.slow
    def test_leader_that_has_just_died_is_reported_as_no_leader(self) -> None:
        self.cluster.run(5)
        dead = self.leader.node_id
        self.cluster.crash(dead)
        responses = self.responses(silent=(dead,))
        self.assertFalse(works([*responses.values()]))
        self.assertIn("The cluster has no leader", self.findings(responses)[0])

    @pytest.mark.slow
    def test_cluster_is_unhealthy_if_members_respond_but_cannot_reach_each_other(self) -> None:
        self.cluster.run(5)
        leader, responses = self.leader, self.responses()
        for node in self.cluster.followers():
            self.cluster.crash(node.node_id)  # after they have responded to the doctor
        self.assertFalse(works([*self.with_view_of(leader, responses).values()]))

    @pytest.mark.slow
    def test_members_that_only_doctor_cannot_reach_are_reported_as_harmless(self) -> None:
        """The reachable member is ready, so the cluster has a majority."""
        self.cluster.run(5)
        others = tuple(node.node_id for node in self.cluster.followers())
        responses = self.responses(silent=others)
        for finding in examine_cluster([*responses.values()]):
            self.assertNotIn("majority", finding.problem)
            self.assertNotIn("restore", finding.remedy)
        responses = self.with_view_of(self.leader, responses)
        self.assertTrue(works([*responses.values()]))
        self.assertEqual(
            self.findings(responses),
            [f"HARMLESS node-{each} (client{each}:8000) cannot be reached from here: refused" for each in others],
        )

    @pytest.mark.slow
    def test_member_without_authentication_is_reported(self) -> None:
        """One open member makes the tokens of the others useless."""
        self.cluster.run(5)
        responses = self.responses()
        for node_id in self.ids:
            self.assertTrue(status_of(responses[node_id]).open)
            change(responses, node_id, open=node_id == 2)
        [found] = self.findings(responses)
        self.assertTrue(
            found.startswith("CONFIGURATION node-2 (client2:8000) accepts requests without authentication"), found
        )

    @pytest.mark.slow
    def test_client_with_different_permissions_on_different_members_is_reported(self) -> None:
        self.cluster.run(5)
        responses = self.responses()
        reader, operator = ClientRights(("shop/",), (), False), ClientRights(("shop/",), ("",), True)
        for node_id in self.ids:
            change(responses, node_id, rights={"shop": operator if node_id == 2 else reader})
        [found] = self.findings(responses)
        self.assertIn("CONFIGURATION The client shop does not have the same rights everywhere", found)
        self.assertIn("read=shop/,write,administer at node-2 (client2:8000)", found)
        self.assertIn("read=shop/ at node-1 (client1:8000), node-3 (client3:8000)", found)

    @pytest.mark.slow
    def test_member_with_outdated_revocation_list_is_reported(self) -> None:
        self.cluster.run(5)
        responses = self.responses()
        for node_id, count in zip(self.ids, (2, 1, None), strict=True):
            change(responses, node_id, certificates={"peer": CertificateStatus(0, count)})
        found = "CONFIGURATION node-{0} (client{0}:8000) knows {1} revoked certificates in [tls.peer], and another "
        found += "member knows 2"
        self.assertEqual(self.findings(responses), [found.format(2, 1), found.format(3, 0)])

    @pytest.mark.slow
    def test_unreachable_address_of_a_former_member_is_ignored(self) -> None:
        """The node's configuration still names it, for example after a restore without this member."""
        self.cluster.run(5)
        former = Response("client9:8000", error=ClusterUnreachable({"": "refused"}))
        self.assertEqual(self.findings({**self.responses(), 9: former}), [])

    @pytest.mark.slow
    def test_doctor_reports_one_problem_for_a_cluster_not_yet_bootstrapped(self) -> None:
        responses = self.responses()
        problem = Problem("not_ready", "error", "is not ready: the node is not a member yet", exit_code=14)
        for node_id in self.ids:
            change(responses, node_id, members=(), leader_id=None, role="learner", ready=False, problems=(problem,))
        self.assertEqual(self.findings(responses), ["UNAVAILABLE The cluster is not bootstrapped"])

    @pytest.mark.slow
    def test_each_member_is_reported_if_none_responds(self) -> None:
        self.assertEqual(len(self.findings(self.responses(silent=(1, 2, 3)))), 3)

    @pytest.mark.slow
    def test_doctor_suggests_member_add_for_a_node_waiting_to_join(self) -> None:
        """It may be the only node that responds, since its configuration has no client address of a member."""
        self.cluster.run(5)
        _ = self.cluster.make(8).join([self.cluster.address(1)]).addErrback(lambda _: None)
        self.cluster.run(1)
        responses = self.responses(ids=(8,))
        for given in (responses, self.responses() | responses):
            [found] = examine_cluster([*given.values()])
            self.assertEqual(found.subject, "node-8 (client8:8000)")
            self.assertEqual(found.problem, "is not a member: it waits to be added to the cluster")
            self.assertEqual(found.remedy, f"zconsensus member add 8 {self.cluster.address(8)}")

    @pytest.mark.slow
    def test_doctor_suggests_restore_if_a_majority_has_lost_its_data(self) -> None:
        """Without a majority, no member can be replaced."""
        self.cluster.run(5)
        victims = [node.node_id for node in self.cluster.followers()]
        for node_id in victims:
            self.cluster.crash(node_id)
        for node_id in victims:
            node = self.cluster.make(node_id, log=MemLogStore(node_id, random_bytes=self.cluster.random.randbytes))
            _ = node.bootstrap([self.cluster.member(each) for each in self.ids]).addErrback(lambda _: None)
        self.cluster.run(20)
        responses = self.responses()
        first, *others = examine_cluster([*responses.values()])
        self.assertIn("zconsensus restore", first.remedy)
        self.assertEqual(["data directory is empty" in each.problem for each in others], [True, True])
        for each in (*others, *examine_cluster([responses[victims[0]]])):
            self.assertIn("mount its volume", each.remedy)
            self.assertNotIn("member replace", each.remedy)

    @pytest.mark.slow
    def test_cluster_with_fewer_than_three_voters_is_reported(self) -> None:
        self.cluster.run(5)
        for voters in (1, 2):
            responses = self.responses(ids=(self.leader.node_id,))
            others = [
                each
                for each in status_of(responses[self.leader.node_id]).members
                if each.node_id != self.leader.node_id
            ]
            own = status_of(responses[self.leader.node_id]).member(self.leader.node_id)
            change(responses, self.leader.node_id, members=(own, *others[: voters - 1]))
            *_, found = (each for each in examine_cluster([*responses.values()]) if each.subject == "The cluster")
            self.assertIn(f"has only {voters} voter", found.problem)
            self.assertIn("zconsensus init DIRECTORY --join", found.remedy)

    @pytest.mark.slow
    def test_problem_reported_by_a_member_is_shown_unchanged(self) -> None:
        node = self.follower
        node.repeat("counting", lambda: "the file is empty", 1.0)
        self.cluster.run(5)
        [found], [problem] = examine_cluster([*self.responses().values()]), node.metrics().problems
        who = f"node-{node.node_id} (client{node.node_id}:8000)"
        self.assertEqual(found, Finding(1, who, "fails at counting: the file is empty", "", problem.remedy))

    @pytest.mark.slow
    def test_different_clocks_versions_and_cluster_ids_are_reported(self) -> None:
        self.cluster.run(5)
        node_id, later = self.follower.node_id, status_of(self.responses()[1]).time_ms + 600_000
        self.expect(f"HARMLESS node-{node_id} (client{node_id}:8000) has a clock ", node_id, time_ms=later)
        self.expect("HARMLESS The members have different versions: ", node_id, version="0.0.1")
        self.expect(f"CONFIGURATION client{node_id}:8000 belongs to another cluster", node_id, cluster_id="00", term=0)

    def test_members_with_different_minor_versions_of_python_are_named(self) -> None:
        self.cluster.run(5)
        responses = self.responses()
        change(responses, 2, library="Python 3.99")
        own = f"Python {sys.version_info.major}.{sys.version_info.minor}"
        [found] = examine_cluster([*responses.values()])
        self.assertEqual(
            found.problem, f"have different libraries: {own} at node-1, Python 3.99 at node-2, {own} at node-3"
        )

    @pytest.mark.slow
    def test_different_libraries_are_reported_with_their_members(self) -> None:
        self.cluster.run(5)
        responses = self.responses()
        for node_id in responses:
            change(responses, node_id, library="SQLite 2" if node_id == 2 else "SQLite 1")
        [found] = examine_cluster([*responses.values()])
        self.assertEqual(
            (found.severity, found.problem),
            ("warning", "have different libraries: SQLite 1 at node-1, SQLite 2 at node-2, SQLite 1 at node-3"),
        )

    @pytest.mark.slow
    def test_doctor_reports_both_a_member_and_an_empty_node_with_the_same_id(self) -> None:
        self.cluster.run(5)
        responses = self.responses()
        change(responses, 1, problems=(Problem("stalled", "warning", "has stalled"),))
        lost = Problem("no_data", "error", "has no data", exit_code=4)
        blank = Status(node_id=1, name="new", problems=(lost,))
        self.assertEqual(
            self.findings(responses | {9: Response("new:8000", blank)}),
            ["HARMLESS node-1 (client1:8000) has stalled", "DATA_DIRECTORY new (new:8000) has no data"],
        )


class NodeTests(CliTestCase):
    """Findings about the configuration, files and ports of the local node."""

    def setUp(self) -> None:
        super().setUp()
        peer, client = free_ports(2)
        self.run_program(
            "init",
            self.root / "cluster",
            "node-1",
            "--peer-port",
            peer,
            "--client-port",
            client,
            "--application",
            "stock:application",
        )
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

    @pytest.mark.slow
    def test_doctor_finds_no_problem_on_a_correctly_configured_node(self) -> None:
        self.assertIn("nothing is wrong", self.run_program("doctor", "--config", self.config).stdout)

    @pytest.mark.slow
    def test_unavailable_bbr_is_reported_only_with_the_wan_profile(self) -> None:
        with patch.object(_doctor_node, "use_bbr", return_value="it is forbidden"):
            self.assertIn("nothing is wrong", self.run_program("doctor", "--config", self.config).stdout)
            with patch.dict(os.environ, ZCONSENSUS_RAFT__PROFILE="wan"):
                self.doctor("asks for BBR as TCP's congestion control, but it is forbidden", ExitCode.HARMLESS)

    def test_misspelled_setting_is_reported_with_a_suggestion(self) -> None:
        self.replace("id = 1\n", "idd = 1\n")
        self.doctor('node.idd: unknown key; did you mean "id"?', ExitCode.CONFIGURATION)

    def test_world_readable_key_is_reported(self) -> None:
        (self.folder / "key.pem").chmod(0o644)
        self.doctor("is accessible to every user of this machine; run chmod o= on it", ExitCode.CONFIGURATION)

    @pytest.mark.slow
    def test_key_that_the_nodes_user_cannot_read_is_reported(self) -> None:
        """The doctor runs as root, but the node runs as the owner of its data directory."""
        (self.folder / "data").mkdir()
        self.give_away()
        os.chown(self.folder / "key.pem", 0, 0)
        self.doctor('tls.peer.key = "key.pem": cannot be read: Permission denied', ExitCode.CONFIGURATION)

    def test_world_writable_data_directory_is_reported(self) -> None:
        (self.folder / "data").mkdir()
        (self.folder / "data").chmod(0o777)
        self.doctor("every user may write to it", ExitCode.DISK_FAILED)

    @pytest.mark.slow
    def test_certificate_of_another_member_is_reported(self) -> None:
        for path in self.folder.glob("*.pem"):
            path.unlink()
        authority = CertificateAuthority(str(self.root / "other"))
        authority.issue({"node-2": []})
        for path in (self.root / "other" / "node-2").iterdir():
            shutil.copy(path, self.folder)
        self.doctor("belongs to the member node-2, and this node is node-1", ExitCode.CONFIGURATION)

    @pytest.mark.slow
    def test_tcp_port_in_use_is_reported(self) -> None:
        with socket.create_server(("127.0.0.1", self.ports["client"])):
            self.doctor("cannot be used: Address already in use", ExitCode.ADDRESS_IN_USE)

    @pytest.mark.slow
    def test_udp_port_in_use_is_reported_only_with_quic(self) -> None:
        """The other program allows sharing the port, but a node does not share it."""
        with socket.socket(type=socket.SOCK_DGRAM) as other:
            other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            other.bind(("127.0.0.1", self.ports["peer"]))
            self.assertIn("nothing is wrong", self.run_program("doctor", "--config", self.config).stdout)
            self.replace("[node]\n", '[node]\ntransport = "quic"\n')
            shown = self.run_program("doctor", "--config", self.config, exit_code=ExitCode.ADDRESS_IN_USE).stdout
        self.assertIn("Address already in use (the UDP port, for QUIC)", shown)
        self.assertIn(f"ss -lunp 'sport = :{self.ports['peer']}'", shown)
        self.assertIn("nothing is wrong", self.run_program("doctor", "--config", self.config).stdout)

    @pytest.mark.slow
    def test_doctor_points_to_the_log_of_a_node_that_fails_to_start(self) -> None:
        make_log(self.folder / "data")
        flip(segments(self.folder / "data")[0], 600)
        shown = self.run_program("doctor", "--config", self.config, exit_code=ExitCode.UNAVAILABLE).stdout
        self.assertRegex(shown, "error +This node, node-1, is not running\n.* the last lines of its log say why")
        self.assertRegex(shown, "zconsensus log replay .* --application stock:application")

    @pytest.mark.slow
    def test_data_directory_of_another_node_is_reported(self) -> None:
        make_log(self.folder / "data", node_id=2)
        self.replace('name = "node-1"\ndata_dir', 'name = "other"\ndata_dir')
        self.doctor("node", ExitCode.CONFIGURATION)

    @pytest.mark.slow
    def test_full_or_slow_disk_is_reported(self) -> None:
        usage = shutil.disk_usage(self.root)._replace(free=10**6)
        with patch.object(shutil, "disk_usage", return_value=usage):
            self.doctor("is on a disk with 1 MB free", ExitCode.DISK_FAILED)
        with patch.object(_doctor_node, "_write_time", return_value=0.05):
            self.doctor("takes 50 ms for a small write", ExitCode.HARMLESS)

    @pytest.mark.slow
    def test_data_directory_that_cannot_be_created_is_reported(self) -> None:
        self.replace('data_dir = "data"', 'data_dir = "/proc/data"')
        with patch.object(_doctor_node, "_write_time", side_effect=FileNotFoundError(2, "No such file or directory")):
            self.doctor(f'{self.config}: node.data_dir = "/proc/data" cannot be used', ExitCode.DISK_FAILED)

    @pytest.mark.slow
    def test_stopped_node_without_data_is_an_error_only_if_its_cluster_is_running(self) -> None:
        """Before the cluster's first start, it is only a note."""
        for responses, severity in (([], "note"), ([Response("127.0.0.1:1", Status(node_id=2))], "error")):
            first, *_ = examine_node(self.node(), responses)
            self.assertEqual((first.problem, first.severity), ("is not running", severity))

    def node(self) -> NodeConfig:
        config = load_node(str(self.config))
        assert isinstance(config, NodeConfig)
        return config

    @pytest.mark.slow
    def test_process_that_holds_the_lock_but_does_not_respond_is_reported(self) -> None:
        (self.folder / "data").mkdir(mode=0o700)
        held = RealFileSystem().lock(str(self.folder / "data" / "LOCK"))
        self.addCleanup(held.release)
        self.doctor(f"Process {os.getpid()} is this node, and does not respond", ExitCode.UNAVAILABLE)

    @pytest.mark.slow
    def test_doctor_suggests_sigcont_for_a_suspended_node(self) -> None:
        process = subprocess.Popen(["sleep", "60"])
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        self.assertIn(f"kill -CONT {process.pid}", silent_process(process.pid, "", "").remedy)


class CommandTests(CliTestCase):
    def test_unreachable_endpoint_is_reported_as_unavailable(self) -> None:
        address = f"127.0.0.1:{free_ports(1)[0]}"
        found = self.run_program("doctor", "--endpoints", address, exit_code=ExitCode.UNAVAILABLE)
        self.assertIn(f"{address} does not respond", found.stdout)
