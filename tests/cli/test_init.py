"""Tests for ``zconsensus init``, which writes the nodes' configuration files and systemd units."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import SkipTest

import pytest

from tests import DOCS
from tests.kits.cli import CliTestCase
from zlayer_consensus._access.rights import Right
from zlayer_consensus.cli._templates import SYSTEMD_UNITS
from zlayer_consensus.daemon._config._effective import effective_config
from zlayer_consensus.daemon._config._model import NodeConfig
from zlayer_consensus.daemon._config._parser import load_config
from zlayer_consensus.status import ClientRights

APPLICATION = ("--application", "stock:application")


class InitTests(CliTestCase):
    def init(self, *arguments: str, exit_code: int = 0) -> str:
        """Runs the command with an application, which ``arguments`` can override. Nodes that join inherit it."""
        if "--join" not in arguments:
            arguments = (*APPLICATION, *arguments)
        return self.run_program("init", self.root / "cluster", *arguments, exit_code=exit_code).output

    def config(self, name: str) -> NodeConfig:
        """Loads a configuration as the node does at its first start, and expects nothing to warn about."""
        config = effective_config(load_config(str(self.root / "cluster" / name / "node.toml"), {})).config
        self.assertEqual(config.warnings, ())
        return config

    @pytest.mark.slow
    def test_each_host_gets_a_configuration_with_all_members_and_tokens(self) -> None:
        printed = self.init("db1=10.0.0.1", "db2=db2.example", "db3=fd00::3", "--token", "shop")
        self.assertIn('| ssh root@fd00::3 "$start"', printed)
        self.assertIn("The web page is at https://10.0.0.1:8001/ui/\n", printed)
        for node_id, name in enumerate(("db1", "db2", "db3"), 1):
            config = self.config(name)
            self.assertEqual((config.node_id, config.name, config.exposure), (node_id, name, ""))
            self.assertEqual(
                [each.client_address for each in config.members][1:], ["db2.example:8001", "[fd00::3]:8001"]
            )
            assert config.clients is not None
            token = (self.root / "cluster" / "tokens" / "shop").read_bytes().strip()
            client = config.clients.identify(b"Bearer " + token, str)
            self.assertEqual(client and client.name, "shop")

    @pytest.mark.slow
    def test_application_is_set_for_initial_and_joining_nodes(self) -> None:
        printed = self.init("db1=10.0.0.1", "db2=10.0.0.2", "--application", "shop.seats:app")
        self.assertIn("The nodes import shop.seats", printed)
        self.init("db3=10.0.0.3", "--join", "10.0.0.1:7001")
        self.assertEqual({self.config(name).application for name in ("db1", "db2", "db3")}, {"shop.seats:app"})

    @pytest.mark.slow
    def test_nodes_wait_for_the_bootstrap_command_unless_they_are_on_this_machine(self) -> None:
        for arguments, waits in ((["a=10.0.0.1"], True), (["b", "--compose"], True), (["c"], False)):
            printed = self.init(*arguments)
            self.assertEqual((self.config(arguments[0][0]).existing, " bootstrap --config" in printed), (waits, waits))

    def test_cluster_is_named_after_the_directory(self) -> None:
        self.run_program("init", f"{self.root}/orders/", "a", *APPLICATION)
        self.assertEqual(load_config(str(self.root / "orders/a/node.toml"), {}).consensus.cluster_name, "orders")

    @pytest.mark.slow
    def test_cluster_name_is_set_for_initial_and_joining_nodes(self) -> None:
        self.init("a", "b", "--cluster-name", 'Zürich "1"')
        self.init("c", "--join", "127.0.0.1:7001")
        self.assertEqual({self.config(name).consensus.cluster_name for name in "abc"}, {'Zürich "1"'})

    def test_init_prints_install_hint_if_application_cannot_be_imported(self) -> None:
        printed = self.init("db1", "--application", "no_such_package.seats:app")
        self.assertIn(
            "The nodes import no_such_package.seats: install it, or add its directory to PYTHONPATH.", printed
        )

    def test_init_without_an_application_is_refused_and_writes_nothing(self) -> None:
        printed = self.run_program("init", self.root / "cluster", "a", exit_code=2).stderr
        self.assertIn('--application is missing; set it to "package.module:attribute"', printed)
        self.assertFalse((self.root / "cluster").exists())

    def test_joining_node_needs_an_application_if_the_other_files_name_none(self) -> None:
        self.init("a")
        path = self.root / "cluster" / "a" / "node.toml"
        path.write_text(re.sub(r"(?m)^application = .*", "", path.read_text("utf-8")), "utf-8")
        self.assertIn("--application is missing", self.init("b", "--join", "127.0.0.1:7001", exit_code=2))

    def test_application_option_must_have_the_form_module_colon_attribute(self) -> None:
        self.assertIn("seats:application", self.init("db1", "--application", "seats.py", exit_code=2))

    @pytest.mark.slow
    def test_operator_token_is_created_unless_another_client_can_administer(self) -> None:
        """A cluster that other machines can reach requires tokens, so one of them must allow administration."""
        everything = ClientRights(read=("",), write=("",), administer=True)
        for at, (arguments, names) in enumerate(
            (
                (("a=10.0.0.1",), {"operator"}),
                (("a", "--compose"), {"operator"}),
                (("a=10.0.0.1", "--token", "prometheus:"), {"operator", "prometheus"}),
                (("a=10.0.0.1", "--token", "shop"), {"operator", "shop"}),
                (("a", "--token", "shop"), {"operator", "shop"}),
                (("a", "--token", "operator"), {"operator"}),
                (("a=10.0.0.1", "--token", "admin:administer"), {"admin"}),
            )
        ):
            printed = self.run_program("init", self.root / str(at), *APPLICATION, *arguments).output
            clients = load_config(str(self.root / str(at) / "a" / "node.toml"), {}).clients
            assert clients is not None
            self.assertEqual(clients.rights().keys(), names)
            self.assertIsNone(clients.identify(None, str))
            if "operator" in names:
                self.assertEqual(clients.rights()["operator"], everything)
                self.assertIn(str(self.root / str(at) / "tokens" / "operator"), printed)

    def test_node_that_joins_a_local_cluster_without_tokens_requires_none(self) -> None:
        self.init("a")
        (self.root / "cluster" / "clients.toml").unlink()  # as 0.10 has written the directory
        self.init("b", "--join", "127.0.0.1:7001")
        self.assertIsNone(self.config("b").clients)

    def test_output_names_the_token_of_every_new_client(self) -> None:
        printed = self.init("a", "--token", "shop", "--token", "prometheus:")
        for name in ("shop", "prometheus", "operator"):
            self.assertEqual(printed.count(str(self.root / "cluster" / "tokens" / name)), 1)

    @pytest.mark.slow
    def test_nodes_without_hosts_get_distinct_local_ports_and_the_operators_token(self) -> None:
        self.init("a", "b", "c")
        token = (self.root / "cluster" / "tokens" / "operator").read_bytes().strip()
        self.assertEqual(self.config("c").clients.identify(b"Bearer " + token, str).name, "operator")
        self.assertEqual(self.config("c").peer_endpoint, "tcp:7003:interface=127.0.0.1")
        self.assertEqual(self.config("c").client_address, "127.0.0.1:8003")
        self.assertIsNotNone(self.config("c").client_tls)

    @pytest.mark.slow
    def test_token_option_sets_the_permissions_of_each_client(self) -> None:
        self.init("a", "--token", "app", "--token", "shop:read=a%2Cb/,read=c/,write=c/", "--token", "backups:read",
                  "--token", "prometheus:", "--token", "operator:administer")  # fmt: skip
        clients = self.config("a").clients
        assert clients is not None
        rights = {}
        for file in (self.root / "cluster" / "tokens").iterdir():
            client = clients.identify(b"Bearer " + file.read_bytes().strip(), str)
            assert client is not None
            rights[client.name] = tuple(client.rights[each] for each in Right)
        self.assertEqual(
            rights,
            {
                "app": ((b"",), (b"",), ()),
                "shop": ((b"a,b/", b"c/"), (b"c/",), ()),
                "backups": ((b"",), (), ()),
                "prometheus": ((), (), ()),
                "operator": ((), (), (b"",)),
            },
        )

    @pytest.mark.slow
    def test_configuration_of_a_joining_node_has_its_id_and_the_address_to_join(self) -> None:
        self.init("a=10.0.0.1")
        self.init("b=10.0.0.2", "--join", "10.0.0.1:7001", "--first-id", "7")
        config = self.config("b")
        self.assertEqual((config.node_id, config.join, config.peer_address), (7, ("10.0.0.1:7001",), "10.0.0.2:7001"))
        self.assertIn("exists already; move it away, or renew", self.init("a=10.0.0.1", exit_code=2))

    @pytest.mark.slow
    def test_joining_nodes_get_ids_that_were_never_used(self) -> None:
        """An id is not assigned again, even if the folder of the node that had it was deleted."""
        join = ("--join", "127.0.0.1:7001")
        self.init("a", "b")
        self.assertIn("zconsensus member add d 127.0.0.1:7004 ", self.init("c", "d", *join))
        self.assertEqual([self.config(name).node_id for name in "cd"], [3, 4])
        shutil.rmtree(self.root / "cluster" / "d")
        self.init("e", *join)
        self.init("f", *join, "--first-id", "9")
        self.init("g", *join, "--first-id", "7")
        self.assertIn("zconsensus member add 10 ", self.init("1", *join))  # "member add 1" would mean an id
        self.assertEqual([self.config(name).node_id for name in "efg1"], [5, 9, 7, 10])

    def test_join_requires_first_id_option_if_last_assigned_id_is_unknown(self) -> None:
        self.run_program("certs", self.root / "cluster", "a=10.0.0.1")
        self.assertIn("give --first-id", self.init("b=10.0.0.2", "--join", "10.0.0.1:7001", exit_code=2))
        (self.root / "cluster" / "last-id").write_text("many")
        self.assertIn("last-id must contain", self.init("b=10.0.0.2", "--join", "10.0.0.1:7001", exit_code=2))

    @pytest.mark.slow
    def test_joining_node_derives_its_ports_from_the_existing_nodes(self) -> None:
        for name, hosts, ports in (
            ("here", ("", ""), (2103, 3103)),
            ("apart", ("=10.0.0.1", "=10.0.0.2"), (2101, 3101)),
        ):
            with self.subTest(name):
                directory, join = self.root / name, ("--join", "10.0.0.1:2101", "--first-id", "3")
                first = (f"a{hosts[0]}", "--peer-port", "2101", "--client-port", "3101")
                self.run_program("init", directory, *APPLICATION, *first)
                printed = self.run_program("init", directory, f"b{hosts[1]}", *join).output
                host = hosts[1][1:] or "127.0.0.1"
                self.assertIn(f"b: members at {host}:{ports[0]}, clients at {host}:{ports[1]}\n", printed)

    def test_joining_node_is_configured_with_the_existing_client_tokens_and_new_ones(self) -> None:
        """Without the cluster's tokens, a new node would let anyone use the cluster."""
        self.init("a=10.0.0.1", "--token", "shop:read=shop/")
        join = ("--join", "10.0.0.1:7001", "--first-id", "7")
        self.assertIn("shop has a token already", self.init("b=10.0.0.2", *join, "--token", "shop", exit_code=2))
        self.init("b=10.0.0.2", *join, "--token", "new")
        clients = self.config("b").clients
        assert clients is not None
        for name, rights in (("shop", [True, False, False]), ("new", [True, True, False])):
            token = (self.root / "cluster" / "tokens" / name).read_bytes().strip()
            client = clients.identify(b"Bearer " + token, str)
            self.assertEqual(client and [client.may_somewhere(right) for right in Right], rights)

    def test_join_is_refused_in_a_directory_without_the_ca(self) -> None:
        """A node set up without the cluster's CA would get a certificate that no member trusts, and no tokens."""
        printed = self.init("b=10.0.0.2", "--join", "10.0.0.1:7001", "--first-id", "7", *APPLICATION, exit_code=2)
        self.assertIn(f"{self.root / 'cluster' / 'authority'}': does not exist; name the directory", printed)
        self.assertFalse((self.root / "cluster").exists())

    @pytest.mark.slow
    def test_compose_option_uses_service_names_as_addresses(self) -> None:
        printed = self.init("--compose", "a", "b")
        self.assertIn("docker compose exec a zconsensus status --wait --config /etc/zconsensus/node.toml", printed)
        self.assertIn("/ui/, wherever you publish", printed)
        self.assertEqual([each.peer_address for each in self.config("b").members], ["a:7001", "b:7001"])
        printed = self.init("--compose", "c", "--join", "a:7001")
        self.assertIn("docker compose exec a zconsensus member add c c:7001 --config /etc/", printed)

    def test_invalid_arguments_are_refused_and_nothing_is_written(self) -> None:
        for arguments, reason in (
            (("a/b",), "letters, digits"),
            (("a", "a"), "a is given twice"),
            (("a=10.0.0.1", "b=10.0.0.1"), "10.0.0.1:7001 is given twice"),
            (("a=10.0.0.1", "b"), "for every node, or for none"),
            (("a=0.0.0.0",), "is an address to listen on"),
            (("tokens",), "cannot be named tokens"),
            (("a", "--first-id", "4"), "--first-id needs --join"),
            (("last-id",), "cannot be named last-id"),
            (("a", "b", "--client-port", "7002"), "too close"),
            (("a", "--token", "operator:read"), "no client may administer"),
            (("a", "--token", "shop:rw"), "'rw' is not read, write"),
            (("a", "--token", "shop:read=,write="), "'read=' of shop has no prefix"),
            (("a", "--token", "shop:read=a/,write="), "'write=' of shop has no prefix"),
            (("a", "--token", "shop:administer="), "'administer=' is not read, write"),
            (("a", "--token", "shop:read", "--token", "shop:write"), "shop is given twice"),
        ):
            self.assertIn(reason, self.init(*arguments, exit_code=2))
            self.assertFalse((self.root / "cluster").exists())

    def test_systemd_unit_allows_writing_to_the_documented_backup_directory(self) -> None:
        [directory] = re.findall(
            r'directory = "(.*)"', (DOCS / "production" / "backup.rst").read_text(encoding="utf-8")
        )
        self.assertIn(f"ReadWritePaths=-{directory}", SYSTEMD_UNITS["zconsensus.service"].splitlines())

    @pytest.mark.slow
    def test_systemd_accepts_the_units(self) -> None:
        if shutil.which("systemd-analyze") is None:
            raise SkipTest("needs systemd-analyze; on Debian: apt install systemd")
        self.init("a=10.0.0.1")
        units = [self.root / "cluster" / "a" / name for name in SYSTEMD_UNITS]
        for unit in units:  # systemd checks that the programs exist
            unit.write_text(unit.read_text().replace("/opt/zconsensus/bin", str(Path(sys.executable).parent)))
        command = ["systemd-analyze", "verify", *map(str, units)]
        found = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual((found.returncode, found.stderr), (0, ""))
        units[0].write_text(units[0].read_text().replace("PrivateTmp=yes", "PrivateTemp=yes"))
        found = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertIn("PrivateTemp", found.stderr)
