"""A caller gets a result as it was returned, or an error: also with another release of its class, and in JSON."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field, make_dataclass
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.real_nodes.served_node import served
from tests.kits.web.json_posts import post
from zlayer_consensus import blocking
from zlayer_consensus.errors import ResultUnavailable
from zlayer_consensus.testing import Cluster
from zlayer_consensus.testing.simulation import simulate


def release(*fields: tuple[str, Any, Any]) -> tuple[zc.Application, Any, Any]:
    """Return an application whose calls return a ``Lease`` with these fields, and its command and its query."""
    lease = make_dataclass("Lease", [("key", str), *fields])
    result: Any = list[lease]  # type: ignore[valid-type]
    take = make_dataclass("Take", [], bases=(zc.Command[result],))
    find = make_dataclass("Find", [], bases=(zc.Query[result],))

    def leases(state: object, call: object) -> list[Any]:
        return [lease("door", *["anna"] * len(fields))]

    types: Any = zc.declare_raft_types(take, client_commands=take, client_queries=find)
    return function_application({}, leases, types=types, query=leases), take(), find()


OWNER = ("owner", str, "")
TENANT = ("tenant", str, "")


def test_client_does_not_get_the_default_for_a_field_that_was_renamed() -> None:
    at_members, _, _ = release(TENANT)
    at_client, take, find = release(OWNER)
    with Cluster(at_members, size=1) as cluster, cluster.client(at_client) as client:
        with pytest.raises(zc.ConversionError, match="has 'tenant' and lacks 'owner'"):
            client.query(find)
        with pytest.raises(ResultUnavailable, match="has 'tenant' and lacks 'owner'"):
            client.propose(take)


@pytest.mark.parametrize(("sent", "known"), [([OWNER, TENANT], [OWNER]), ([OWNER], [OWNER, TENANT])])
def test_client_gets_a_result_whose_class_has_only_grown_on_either_side(sent: Any, known: Any) -> None:
    at_members, _, _ = release(*sent)
    at_client, take, find = release(*known)
    with Cluster(at_members, size=1) as cluster, cluster.client(at_client) as client:
        assert client.query(find)[0].owner == "anna"
        assert client.propose(take)[0].owner == "anna"


def release_with_enum(members: str, where: str, version: int) -> zc.Application:
    """Return an application with an enum that is numbered like ``auto()``, in a place that the log does not record."""
    outcome: Any = enum.Enum("Outcome", members)  # type: ignore[misc]
    kinds: Any = dict.fromkeys(PLACES, int) | {where: outcome}
    take = make_dataclass("Take", [], bases=(zc.Command[kinds["response"]],))
    find = make_dataclass("Find", [("like", kinds["query"])], bases=(zc.Query[kinds["result"]],))
    taken = make_dataclass("Taken", [("how", kinds["refusal"])], bases=(zc.DomainError,))
    types: Any = zc.declare_raft_types(take, client_commands=take, client_queries=find, refusals=taken)
    return function_application({}, lambda state, command: 1, types=types, query=lambda *_: 1, version=version)


PLACES = ("response", "query", "result", "refusal")


@pytest.mark.parametrize("where", PLACES)
def test_test_of_an_upgrade_refuses_an_enum_whose_members_have_other_values(where: str) -> None:
    old = release_with_enum("TAKEN BUSY", where, version=1)
    inserted = release_with_enum("TAKEN RENEWED BUSY", where, version=2)
    with pytest.raises(ValueError, match="has another value for BUSY"):
        simulate(old, upgrade_to=inserted, commands=lambda *_: None)

    with Cluster(old) as cluster:
        cluster.restart(1, release_with_enum("TAKEN BUSY RENEWED", where, version=2))
        cluster.restart(1, old)
        with pytest.raises(ValueError, match="has another value for BUSY"):
            cluster.restart(1, inserted)


def release_with_field(where: str, version: int, **default: Any) -> zc.Application:
    """Return an application that has the field ``owed`` in one place, or in none, with a default."""
    fields: Any = {place: [] for place in PLACES} | {where: [("owed", list[int] | None, field(**default))]}
    response: Any = make_dataclass("Receipt", fields["response"])
    result: Any = make_dataclass("Bill", fields["result"])
    take = make_dataclass("Take", [], bases=(zc.Command[response],))
    find = make_dataclass("Find", fields["query"], bases=(zc.Query[result],))
    taken = make_dataclass("Taken", [("how", int), *fields["refusal"]], bases=(zc.DomainError,))
    types: Any = zc.declare_raft_types(take, client_commands=take, client_queries=find, refusals=taken)
    return function_application({}, lambda state, command: 1, types=types, query=lambda *_: 1, version=version)


@pytest.mark.parametrize("where", PLACES)
@pytest.mark.parametrize("default", [{"default": None}, {"default_factory": list}])
def test_simulation_refuses_a_release_that_has_lost_a_field_with_a_default(where: str, default: Any) -> None:
    old = release_with_field(where, 1, **default)
    with pytest.raises(ValueError, match="owed was removed"):
        simulate(old, upgrade_to=release_with_field("nowhere", 2), commands=lambda *_: None)


@pytest.mark.parametrize("where", PLACES)
@pytest.mark.parametrize("version", [1, 2])
def test_cluster_refuses_a_release_that_has_lost_a_field_with_a_default(where: str, version: int) -> None:
    new = release_with_field("nowhere", version)
    with Cluster(release_with_field(where, 1, default=None)) as cluster:
        for node_id in (1, 2):
            with pytest.raises(ValueError, match="owed was removed"):
                cluster.restart(node_id, new)


@pytest.mark.parametrize(("version", "is_same_object"), [(1, True), (2, True), (2, False)])
def test_rollback_may_lose_the_field_that_a_release_has_added(version: int, is_same_object: bool) -> None:
    old = release_with_field("nowhere", 1)
    with Cluster(old) as cluster:
        cluster.restart(1, release_with_field("result", version, default=None))
        cluster.restart(1, old if is_same_object else release_with_field("nowhere", 1))
        assert cluster.wait(cluster.node(1).wait.ready()).applied_version == 1


MIXED: dict[Any, str] = {1: "number", "1": "text"}
COLLISION = "two keys would both be '1'"


@dataclass(frozen=True)
class First(zc.Query[dict[Any, str]]):
    pass


@dataclass(frozen=True)
class Pop(zc.Command[dict[Any, str]]):
    pass


@dataclass(frozen=True)
class Refuse(zc.Query[None]):
    pass


def answer(rows: list[dict[Any, str]], query: First | Refuse) -> dict[Any, str]:
    if isinstance(query, Refuse):
        raise zc.DomainError("mixed", "look", {"row": MIXED})
    return rows[0]


ROWS = function_application(
    [MIXED],
    lambda rows, command: rows.pop(0),
    zc.declare_raft_types(Pop, client_commands=Pop, client_queries=First | Refuse),
    query=answer,
)


def test_keys_that_are_equal_in_json_are_refused_in_a_result_and_reported_in_a_refusal() -> None:
    with served(ROWS) as address:
        with blocking.ApplicationClient(ROWS, [address], timeout=60) as client:
            assert client.query(First()) == MIXED

        _, error = post(address, "calls/First", {})
        assert COLLISION in error["message"]

        _, error = post(address, "calls/Pop", {})
        assert error["code"] == ResultUnavailable.code
        assert COLLISION in error["message"]

        status, error = post(address, "calls/Refuse", {})
        assert (status, error["code"], error["attributes"]) == (409, "mixed", {})
        assert COLLISION in error["message"]


def test_key_in_json_may_not_repeat_a_name() -> None:
    @dataclass(frozen=True)
    class Shelf:
        row: int

    codec = zc.declare_raft_types(dict[Shelf, str]).request_codec
    assert codec.from_json({'{"row": 1}': "a"}) == {Shelf(1): "a"}
    with pytest.raises(zc.ConversionError, match="is not a valid key"):
        codec.from_json({'{"row": 1, "row": 2}': "a"})


def test_texts_in_json_that_stand_for_equal_keys_are_refused() -> None:
    codec = zc.declare_raft_types(dict[float, str]).request_codec
    with pytest.raises(zc.ConversionError, match=r"the key '1\.0' equals an earlier one"):
        codec.from_json({"1": "a", "1.0": "b"})
