"""A complete node on stores and a transport that the program supplies."""

from __future__ import annotations

import runpy
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.testing import MemoryReactorClock
from zope.interface import implementer

import zlayer_consensus as zc
from tests import ROOT
from tests.kits.applications.functions import function_application
from tests.kits.real_nodes.deployment import wait_for
from tests.kits.storage.rewriting_log_store import RewritingLogStore
from tests.kits.system import free_ports
from zlayer_consensus import blocking
from zlayer_consensus.errors import AddressInUse, StorageCorrupt
from zlayer_consensus.storage import InlineExecutor, IStateMachineStore, RealFileSystem, own_stores

TcpNetwork = runpy.run_path(str(ROOT / "examples" / "toolkit" / "transport.py"))["TcpNetwork"]
SqliteLogStore = runpy.run_path(str(ROOT / "examples" / "toolkit" / "sqlite_log.py"))["SqliteLogStore"]
NOTES = function_application(
    list[str](), list.append, name="notes", types=zc.declare_raft_types(str, client_commands=str)
)
OWN_FILES = {"own", "own-log-store", "own-log-has-cluster", "own-snapshot-store"}
QUICK = zc.ConsensusConfig(
    election_timeout_min_ms=400, election_timeout_max_ms=800, heartbeat_interval_ms=50, digest_interval=0.5
)


def members(count: int) -> list[zc.InitialMember]:
    ports = iter(free_ports(2 * count))
    return [zc.InitialMember(n, f"127.0.0.1:{next(ports)}", f"127.0.0.1:{next(ports)}") for n in range(1, count + 1)]


def own_log(directory: str, node_id: int, reactor: object) -> RewritingLogStore:
    return RewritingLogStore(RealFileSystem(), InlineExecutor(), directory=f"{directory}/own", node_id=node_id)


def in_memory(directory: str, machine: zc.IStateMachine, reactor: object) -> Any:
    """Return a store of a class that the node does not know."""
    store = zc.MemStateMachine(machine)
    members = {"__getattr__": lambda _, name: getattr(store, name)}
    return implementer(IStateMachineStore)(type("OwnStore", (), members))()


def metrics_at(address: str) -> Any:
    with urlopen(f"http://{address}/metrics") as response:
        return response.read()


@pytest.mark.slow
def test_cluster_on_own_stores_and_transport_serves_clients_status_and_metrics_and_restarts(tmp_path: Path) -> None:
    three = members(3)
    addresses = [each.client_address for each in three]
    parts: dict[str, Any] = {"log_store": own_log, "state_machine": in_memory, "transport": TcpNetwork}
    for written in (["first"], ["first", "second"]):
        with ExitStack() as stack:
            nodes = [
                blocking.Node(n, three, tmp_path / str(n), NOTES, config=QUICK, wait=False, **parts) for n in (1, 2, 3)
            ]
            for node in nodes:
                stack.enter_context(node)
            with blocking.ApplicationClient(NOTES, addresses, timeout=30) as client:
                client.propose(written[-1])
            command = [sys.executable, "-m", "zlayer_consensus.cli", "status", "--wait", "--endpoints", addresses[0]]
            status = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
            assert all(word in status for word in ("node-1", "node-2", "node-3", "leader")), status
            wait_for(lambda: b"etcd_server_has_leader 1.0" in metrics_at(addresses[0]))
            assert nodes[2].read_state(list) == written
    assert {path.name for path in (tmp_path / "1").iterdir()} == OWN_FILES


@pytest.mark.slow
def test_own_log_store_is_refused_for_a_directory_with_our_log(tmp_path: Path) -> None:
    one = members(1)
    with blocking.Node(1, one, tmp_path, NOTES, config=QUICK) as node:
        node.propose("kept")
    with pytest.raises(zc.ConsensusError, match="belongs to another log store"):
        blocking.Node(1, one, tmp_path, NOTES, config=QUICK, log_store=own_log).start()
    with blocking.Node(1, one, tmp_path, NOTES, config=QUICK) as node:
        assert node.read_state(list) == ["kept"]


def test_forgotten_log_store_is_refused_instead_of_starting_an_empty_cluster(tmp_path: Path) -> None:
    one = members(1)
    with blocking.Node(1, one, tmp_path, NOTES, config=QUICK, log_store=own_log, state_machine=in_memory) as node:
        node.propose("kept")
    with pytest.raises(zc.ConsensusError, match="test_own_parts:own_log; name that log store again"):
        blocking.Node(1, one, tmp_path, NOTES, config=QUICK).start()


@pytest.mark.slow
def test_own_log_store_that_has_lost_its_data_is_refused_until_that_is_back(tmp_path: Path) -> None:
    never = zc.ConsensusConfig(snapshot_policy="never")  # a snapshot would show the loss, too
    start = partial(blocking.Node, 1, members(1), tmp_path, NOTES, config=never, log_store=SqliteLogStore)
    with start() as node:
        node.propose("kept")
    (tmp_path / "log.sqlite").rename(tmp_path / "aside")
    for _ in range(2):
        with pytest.raises(StorageCorrupt, match=r"log\.sqlite .*it is empty, but .*own-log-has-cluster shows"):
            start().start()
    (tmp_path / "aside").rename(tmp_path / "log.sqlite")
    with start() as node:
        assert node.read_state(list) == ["kept"]


@pytest.mark.slow
def test_own_log_store_may_be_empty_again_if_it_had_no_cluster_or_is_in_memory(tmp_path: Path) -> None:
    stores: dict[str, Any] = {
        "log_store": lambda _, node_id, reactor: zc.MemLogStore(node_id),
        "state_machine": lambda _, machine, reactor: zc.MemStateMachine(machine),
    }
    for _ in range(2):
        with blocking.Node(1, members(1), tmp_path / "memory", NOTES, **stores) as node:
            assert node.read_state(list) == []
            node.propose("lost")
        with blocking.Node(1, members(2), tmp_path / "waits", NOTES, log_store=SqliteLogStore, wait=False) as node:
            wait_for((tmp_path / "waits" / "own-log-store").exists)
        node.shutdown()  # raises the cause of a failure


@pytest.mark.slow
def test_node_with_our_log_store_in_another_directory_keeps_waiting_for_its_peers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def elsewhere(directory: str, node_id: int, reactor: Any) -> zc.FileLogStore:
        return zc.FileLogStore(f"{directory}/log", node_id, reactor=reactor)

    monkeypatch.setattr("zlayer_consensus.daemon._data_directory._VOLUME_SECONDS", 0.001)
    two = members(2)
    with blocking.Node(1, two, tmp_path / "1", NOTES, config=QUICK, log_store=elsewhere, wait=False) as first:
        time.sleep(0.2)
        with blocking.Node(2, two, tmp_path / "2", NOTES, config=QUICK, wait=False):
            first.propose("kept", timeout=30)


@pytest.mark.parametrize(
    ("listen", "text"), [(lambda *_: 1 / 0, "ZeroDivisionError"), (lambda *_: Deferred(), "not ended within 0.05 s")]
)
def test_node_stops_before_it_writes_if_its_transport_cannot_listen(tmp_path: Path, listen: Any, text: str) -> None:
    broken, config = type("Broken", (TcpNetwork,), {"listen": listen}), zc.ConsensusConfig(rpc_timeout=0.05)
    with pytest.raises(AddressInUse, match=text):
        blocking.Node(1, members(1), tmp_path / "data", NOTES, config=config, transport=broken).start()
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"log_store": zc.MemLogStore(1)}, "log_store must be a class, or a function"),
        ({"log_store": lambda *_, **__: {}}, "provides ILogStore"),
        ({"state_machine": lambda *_, **__: zc.MemStateMachine([], list.append)}, "for the machine that it is given"),
        ({"log_store": own_log, "state_machine": lambda _, machine, reactor: zc.MemStateMachine(machine)}, "is purged"),
        ({"transport": zc.HttpNetwork}, "provides ITransport"),
        ({"transport": type("Half", (TcpNetwork,), {"stop_listening": None})}, "without the method stop_listening"),
        ({"transport": TcpNetwork, "tls": {"peer": {"insecure": True}}}, "tls.peer: would have no effect"),
    ],
)
def test_unusable_part_is_refused_by_its_name(tmp_path: Path, arguments: dict[str, Any], text: str) -> None:
    with pytest.raises((TypeError, zc.ConfigError), match=text):
        blocking.Node(1, members(1), tmp_path, NOTES, **arguments).start()


def test_client_token_is_refused_as_the_token_of_members_in_an_own_site(tmp_path: Path) -> None:
    (token := tmp_path / "token").touch(0o600)
    token.write_text("correct-horse-battery-staple")
    (peers := tmp_path / "peers").touch(0o600)
    peers.write_text("another-horse-battery-staple\ncorrect-horse-battery-staple")
    with pytest.raises(zc.ConfigError, match="the token of shop is also in the members' file"):
        zc.node_service(
            1,
            members(1),
            tmp_path,
            reactor=reactor,
            clients={"shop": {"token": str(token)}},
            transport=lambda reactor: zc.HttpNetwork(reactor, token_file=peers),
        )


def test_fake_reactor_and_port_0_are_refused_with_a_pointer_to_the_test_cluster(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match=r"not a MemoryReactorClock\. .*testing\.Cluster"):
        zc.node_service(1, members(1), tmp_path, reactor=MemoryReactorClock())
    with pytest.raises(zc.ConfigError, match=r"needs a fixed port.*testing\.Cluster"):
        zc.node_service(1, {1: "127.0.0.1:0"}, tmp_path, reactor=reactor)


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Configure a single node through the environment; the result sets further variables."""

    def set_variables(**variables: str) -> None:
        for name, value in variables.items():
            monkeypatch.setenv(f"ZCONSENSUS_{name}", value)

    port = free_ports(1)[0]
    set_variables(
        NODE__ID="1",
        NODE__DATA_DIR=str(tmp_path),
        LISTEN__PEER=f"tcp:{port}:interface=127.0.0.1",
        CLUSTER__MEMBERS=f'[{{id = 1, peer = "127.0.0.1:{port}"}}]',
        RAFT__ELECTION_TIMEOUT_MIN_MS="400",
        RAFT__ELECTION_TIMEOUT_MAX_MS="800",
        RAFT__HEARTBEAT_INTERVAL_MS="50",
    )
    return set_variables


@pytest.mark.slow
def test_configuration_names_stores_and_transport(tmp_path: Path, settings: Callable[..., None]) -> None:
    settings(
        STORAGE__LOG_STORE=f"{__name__}:own_log",
        STORAGE__SNAPSHOT_STORE=f"{__name__}:in_memory",
        NODE__TRANSPORT=f"{__name__}:TcpNetwork",
    )
    with blocking.Node.from_environment(NOTES) as node:
        node.propose("kept")
    assert own_stores(str(tmp_path)) == {"log": f"{__name__}:own_log", "snapshot": f"{__name__}:in_memory"}
    assert {path.name for path in tmp_path.iterdir()} == OWN_FILES
    settings(STORAGE__SNAPSHOT_STORE="")
    with pytest.raises(zc.ConsensusError, match="in_memory; name that snapshot store again"):
        blocking.Node.from_environment(NOTES).start()


@pytest.mark.parametrize(
    ("variables", "text"),
    [
        ({"STORAGE__LOG_STORE": "redis"}, 'log_store = "redis": must be "package.module:attribute"'),
        ({"STORAGE__LOG_STORE": "no_such_module:Store"}, "log_store = .*: no_such_module cannot be imported"),
        ({"STORAGE__LOG_STORE": "os:sep"}, "log_store = .*: must be a class, or a function"),
        (
            {"STORAGE__LOG_STORE": "zlayer_consensus:MemLogStore"},
            r"log_store = .*: cannot be used as factory\(directory",
        ),
        ({"NODE__TRANSPORT": "tcp"}, "must be one of stream, http, quic, or"),
        ({"NODE__TRANSPORT": "zlayer_consensus:HttpNetwork"}, "transport = .* provides ITransport"),
        ({"NODE__TRANSPORT": "a:b", "TLS__PEER__CERTIFICATE": "c.pem"}, "no effect on a transport of your own"),
        ({"NODE__TRANSPORT": "a:b", "LISTEN__PEER": "tcp:7001"}, "whether a:b authenticates them.*insecure = true"),
    ],
)
def test_unusable_name_in_the_configuration_is_refused_with_its_key(
    settings: Callable[..., None], variables: dict[str, str], text: str
) -> None:
    settings(**variables)
    with pytest.raises(zc.ConfigError, match=text):
        zc.NodeService.from_environment(NOTES, reactor=reactor)


def renamed_log(directory: str, node_id: int, reactor: object) -> RewritingLogStore:
    return own_log(directory, node_id, reactor)


def other_log(directory: str, node_id: int, reactor: object) -> RewritingLogStore:
    return own_log(f"{directory}/other", node_id, reactor)


@pytest.mark.slow
def test_own_log_store_may_be_renamed_but_not_replaced_by_an_empty_one(tmp_path: Path) -> None:
    start = partial(blocking.Node, 1, members(1), tmp_path, NOTES, config=QUICK, state_machine=in_memory)
    with start(log_store=own_log) as node:
        node.propose("kept")
    (tmp_path / "other").mkdir()
    with pytest.raises(zc.ConsensusError, match=r"other_log, which is empty, found .*:own_log"):
        start(log_store=other_log).start()
    with start(log_store=renamed_log) as node:
        assert node.read_state(list) == ["kept"]


@pytest.mark.slow
def test_own_snapshot_store_is_refused_for_a_directory_with_our_snapshots_which_still_works(tmp_path: Path) -> None:
    start = partial(blocking.Node, 1, members(1), tmp_path, NOTES, config=QUICK)
    with start() as node:
        node.propose("kept")
    with pytest.raises(zc.ConsensusError, match="belongs to another snapshot store"):
        start(state_machine=in_memory).start()
    with start(state_machine=partial(zc.FileStateMachine, keep=3)) as node:
        assert node.read_state(list) == ["kept"]
    assert own_stores(str(tmp_path)) == {}
