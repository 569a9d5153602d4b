"""A constructor checks a call where it comes in. It never runs when the log or a snapshot is read."""

from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from typing import Any

import cbor2
import pytest

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.simulated_nodes.json_calls import send_json
from zlayer_consensus._access.rights import ANYBODY
from zlayer_consensus.daemon._api._clients._application import ApplicationCalls
from zlayer_consensus.errors import CommandTooNew, ConversionError, TypesChanged
from zlayer_consensus.testing import Cluster

NOT_POSITIVE = "the constructor of (Pay|Quote) raised ValueError: -?[0-9]+ is not positive"


def accept_anything(call: Any) -> None:
    pass


def require_positive(call: Any) -> None:
    if call.cents <= 0:
        raise ValueError(f"{call.cents} is not positive")


def drop_the_sign(call: Any) -> None:
    call.cents = abs(call.cents)


class Release:
    """An application that keeps its commands in its state. Its calls have ``after_init`` as their constructor."""

    def __init__(self, after_init: Callable[[Any], None], **options: Any) -> None:
        body = {"__post_init__": after_init}
        fields: Any = [("cents", int, 0)]
        self.Pay: Any = make_dataclass("Pay", fields, bases=(zc.Command,), namespace=body)
        self.Quote: Any = make_dataclass("Quote", fields, bases=(zc.Query,), namespace=body)
        self.application: Any = function_application(
            [],
            list.append,
            zc.declare_raft_types(self.Pay, client_commands=self.Pay, client_queries=self.Quote),
            state_type=list[self.Pay],  # type: ignore[name-defined]
            query=lambda _, quote: quote.cents,
            name="payments",
            **options,
        )

    def migrate(self, payments: list[Any], context: object) -> list[Any]:
        return [self.Pay(each.cents) for each in payments]


def paid(cluster: Cluster[Any, Any, Any], node_id: int | None = None) -> list[int]:
    caller = cluster if node_id is None else cluster.at(node_id)
    return caller.read_state(lambda payments: [each.cents for each in payments])


@pytest.mark.parametrize(
    ("after_init", "problem"),
    [(require_positive, NOT_POSITIVE), (drop_the_sign, "would change cents from -100 to 100")],
)
def test_call_of_a_client_that_lacks_the_constructor_fails_alone(after_init: Any, problem: str) -> None:
    lax = Release(accept_anything)
    client: Any
    with Cluster(Release(after_init).application, 1) as cluster, cluster.client(lax.application) as client:
        with pytest.raises(ConversionError, match=problem):
            client.propose(lax.Pay(-100))
        with pytest.raises(ConversionError, match=problem):
            client.query(lax.Quote(-100))
        with pytest.raises(ConversionError, match=problem):
            next(client.watch(lax.Quote(-100)))

        client.propose(lax.Pay(5))
        assert paid(cluster) == [5]


@pytest.mark.parametrize(
    "encode",
    [
        lambda name: cbor2.dumps({name: {}}),
        lambda name: cbor2.dumps({name: {"cents?": -100}}),
        lambda name: b"\xb8\x01" + cbor2.dumps(name) + cbor2.dumps({"cents": -100}),
        lambda name: b"\xa1\x7a" + len(name).to_bytes(4) + name.encode() + cbor2.dumps({"cents": -100}),
    ],
    ids=["field left out", "field marked as a default", "long head of the map", "long head of the name"],
)
def test_check_does_not_depend_on_how_a_client_has_encoded_its_call(encode: Callable[[str], bytes]) -> None:
    application = Release(require_positive).application
    with Cluster(application, 1) as cluster:
        calls = ApplicationCalls(cluster.node(), application)
        with pytest.raises(ConversionError, match=NOT_POSITIVE):
            cluster.wait(calls.propose(ANYBODY, encode("Pay"), session=0, sequence=0, timeout=5))
        with pytest.raises(ConversionError, match=NOT_POSITIVE):
            cluster.wait(calls.query(ANYBODY, encode("Quote"), timeout=5))


def test_call_in_json_is_built_by_its_constructor() -> None:
    with Cluster(Release(drop_the_sign).application, 1) as cluster:
        send_json(cluster, {"Pay": {"cents": -100}})
        assert paid(cluster) == [100]
        assert send_json(cluster, {"Quote": {"cents": -7}}, is_query=True) == 7


def test_call_in_json_that_its_constructor_refuses_fails() -> None:
    with Cluster(Release(require_positive).application, 1) as cluster:
        with pytest.raises(ConversionError, match=NOT_POSITIVE):
            send_json(cluster, {"Pay": {"cents": -100}})
        assert paid(cluster) == []


def test_leader_checks_the_command_of_a_follower_with_an_older_constructor() -> None:
    lax = Release(accept_anything)
    with Cluster(Release(require_positive).application) as cluster:
        follower = cluster.wait_for_leader() % 3 + 1
        cluster.restart(follower, lax.application)
        with pytest.raises(ConversionError, match=NOT_POSITIVE):
            cluster.at(follower).propose(lax.Pay(-100))

        cluster.at(follower).propose(lax.Pay(5))
        assert paid(cluster) == [5]


def test_follower_with_a_stricter_constructor_applies_what_the_leader_has_accepted() -> None:
    lax = Release(accept_anything)
    with Cluster(lax.application) as cluster:
        leader = cluster.wait_for_leader()
        follower = leader % 3 + 1
        cluster.restart(follower, Release(require_positive).application)
        cluster.at(leader).propose(lax.Pay(-100))
        assert paid(cluster, follower) == [-100]


@pytest.mark.parametrize("source", ["log", "snapshot"])
@pytest.mark.parametrize("after_init", [require_positive, drop_the_sign])
def test_node_starts_with_the_stored_fields_whatever_the_constructor_does_now(source: str, after_init: Any) -> None:
    lax = Release(accept_anything)
    with Cluster(lax.application, 1) as cluster:
        cluster.propose(lax.Pay(-100))
        if source == "log":
            cluster.crash(1)
        cluster.restart(1, Release(after_init).application)
        assert paid(cluster) == [-100]


@pytest.mark.parametrize(
    ("in_previous", "in_release", "error"),
    [(require_positive, accept_anything, CommandTooNew), (accept_anything, require_positive, ConversionError)],
)
def test_constructors_of_both_releases_check_until_the_version_rises(
    in_previous: Any, in_release: Any, error: type[Exception]
) -> None:
    old = Release(in_previous)
    lax = Release(accept_anything)
    new: Release = Release(
        in_release, version=2, previous=old.application, migrate=lambda state, context: new.migrate(state, context)
    )
    with Cluster(old.application) as cluster:
        cluster.restart(1, new.application)
        cluster.wait(cluster.node(1).wait.ready())
        calls = ApplicationCalls(cluster.node(1), new.application)
        command = lax.application.types.client_command_codec.encode(lax.Pay(-100))
        query = lax.application.types.client_query_codec.encode(lax.Quote(-100))

        with pytest.raises(error, match=NOT_POSITIVE):
            cluster.wait(calls.propose(ANYBODY, command, session=0, sequence=0, timeout=5))
        with pytest.raises(error, match=NOT_POSITIVE):
            cluster.wait(calls.query(ANYBODY, query, timeout=5))


# An index that a constructor once built has to become a property, or a field.


@dataclass
class Users:
    names: list[str] = field(default_factory=list)

    @property
    def positions(self) -> dict[str, int]:
        return {name: position for position, name in enumerate(self.names)}


@dataclass
class IndexedUsers:
    names: list[str] = field(default_factory=list)
    positions: dict[str, int] = field(default_factory=dict)


def add_name(users: Users, name: str) -> int:
    if name not in users.positions:
        users.names.append(name)
    return users.positions[name]


def add_indexed_name(users: IndexedUsers, name: str) -> int:
    if name not in users.positions:
        users.positions[name] = len(users.names)
        users.names.append(name)
    return users.positions[name]


def fill_the_index(users: Users, context: object) -> IndexedUsers:
    return IndexedUsers(users.names, users.positions)


def test_migration_fills_an_index_that_old_data_lacks() -> None:
    old: Any = function_application(Users(), add_name)
    new = function_application(IndexedUsers(), add_indexed_name, version=2, previous=old, migrate=fill_the_index)
    with Cluster(old, 1) as cluster:
        cluster.propose("ann")
        cluster.propose("bob")
        cluster.restart(1, new)
        cluster.advance_until(lambda: cluster.read_state(type) is IndexedUsers)
        cluster.restart(1)
        assert [cluster.propose(name) for name in ("bob", "cyd", "ann")] == [1, 2, 0]


def test_new_field_without_a_constant_default_is_refused_with_the_need_for_a_migration() -> None:
    fields: Any = [("names", list[str], field(default_factory=list)), ("code", int, field(default_factory=lambda: 7))]
    new = function_application(make_dataclass("Users", fields)(), add_name, version=2)
    cluster: Cluster[Any, Any, Any] = Cluster(function_application(Users(), add_name), 1)
    with cluster, pytest.raises(TypesChanged, match=r"code is new, and has no constant default.*and a migrate"):
        cluster.restart(1, new)
