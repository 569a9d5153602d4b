"""In a call of a state machine, a model of pydantic arrives with the fields set that its caller has set."""

from __future__ import annotations

from dataclasses import dataclass, make_dataclass
from typing import Any
from uuid import UUID, uuid4

import cbor2
import pytest
from pydantic import BaseModel, ConfigDict, Field, create_model

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from zlayer_consensus.testing import Cluster


class Address(BaseModel):
    model_config = ConfigDict(frozen=True)
    city: str = ""


NOWHERE = Address(city="")


class Patch(BaseModel):
    mail: str | None = None
    admin: bool = False
    tags: list[str] = Field(default_factory=list)
    address: Address = Address()
    data: dict[bytes, str] = Field(default_factory=dict)


class Signup(BaseModel):
    token: UUID = Field(default_factory=uuid4)


class Move(BaseModel):
    address: Address = NOWHERE


@dataclass(frozen=True)
class Update:
    patches: dict[str, Patch | Signup | Move]


@dataclass(frozen=True)
class Preview(zc.Query[Any]):
    patch: Patch


def given(model: BaseModel) -> dict[str, Any]:
    return model.model_dump(exclude_unset=True)


def apply(seen: list[Any], command: Patch | Update) -> Any:
    model = command if isinstance(command, Patch) else command.patches["anna"]
    seen.append(given(model))
    return seen[-1]


def answer(seen: list[Any], query: Preview) -> Any:
    return given(query.patch)


TYPES: Any = zc.declare_raft_types(Patch | Update, client_commands=Patch | Update, client_queries=Preview)
USERS: Any = function_application([], apply, types=TYPES, query=answer)

AS_PRESUMED: list[Any] = [Patch(), Patch(admin=True), Patch(address=Address(city="Bern")), Patch(data={b"unset": ""})]
"""Exactly those fields are set that differ from their defaults."""
OTHERS: list[Any] = [
    Patch(admin=False),
    Patch(mail=None, admin=True),
    Patch(tags=[]),
    Patch(address=Address()),
    Patch(address=Address(city="")),
    Signup(),
    Move(address=NOWHERE),
]


def test_set_fields_arrive_at_every_member_from_the_leader_a_follower_and_a_client() -> None:
    models = [*AS_PRESUMED, *OTHERS]
    with Cluster(USERS) as cluster, cluster.client() as client:
        follower = cluster.at(cluster.wait_for_leader() % 3 + 1)
        for caller in (cluster, follower, client):
            assert caller.propose(Patch(admin=False)) == {"admin": False}
            for model in models:
                assert caller.propose(Update({"anna": model})) == given(model)

        expected = [{"admin": False}, *map(given, models)] * 3
        for node_id in (1, 2, 3):
            assert cluster.at(node_id).read_state(list) == expected


def test_set_fields_arrive_in_the_query_of_a_client() -> None:
    with Cluster(USERS, size=1) as cluster, cluster.client() as client:
        assert client.query(Preview(Patch(admin=False))) == {"admin": False}
        assert client.query(Preview(Patch())) == {}


def test_fields_that_are_in_the_json_of_a_command_arrive_as_set() -> None:
    command = TYPES.client_command_codec.from_json({"Patch": {"admin": False}})
    assert given(TYPES.decode_request(TYPES.encode_request(command))) == {"admin": False}


def test_recorded_default_does_not_say_which_of_its_fields_are_set() -> None:
    shape = zc.declare_raft_types(Move).request_codec.shape
    _, default = shape[1][1]["address"]
    assert cbor2.loads(default) == {}


def types_of(kind: Any) -> Any:
    return zc.declare_raft_types(kind, client_commands=kind)


OLD: Any = create_model("Patch", admin=(bool, False))
NEW: Any = create_model("Patch", admin=(bool, False), banned=(bool, False), address=(Address, Address()))


def test_field_that_a_later_release_has_added_is_not_set_in_an_old_entry_or_call() -> None:
    old = types_of(OLD)
    new = types_of(NEW)
    entry = old.encode_request(OLD(admin=False))
    call = old.client_command_codec.encode(OLD(admin=False))
    assert new.decode_request(entry).model_fields_set == {"admin"}
    assert new.client_command_codec.decode(call).model_fields_set == {"admin"}
    assert new.encode_request(NEW(admin=False)) == entry


@dataclass
class Send:
    address: Address = NOWHERE


@dataclass
class Relocate:
    address: Address = NOWHERE

    def __post_init__(self) -> None:
        """With this, decoding does not leave the default to the constructor."""


@pytest.mark.parametrize("kind", [Move, Relocate, Send])
def test_call_that_lacks_a_field_keeps_its_bytes_whatever_is_set_in_the_default(kind: type) -> None:
    """Otherwise an older client would get ``CommandTooNew`` for a field that it does not know."""
    types = types_of(kind)
    call = cbor2.dumps({kind.__name__: {}})
    assert types.encode_request(types.client_command_codec.decode(call)) == call


@pytest.mark.parametrize("kind", [Move, Relocate, Send])
@pytest.mark.parametrize("address", [Address(), Address(city=""), NOWHERE], ids=["unset", "set", "the default"])
def test_model_keeps_its_set_fields_if_it_equals_a_default_that_has_some(kind: Any, address: Address) -> None:
    types = types_of(kind)
    command = kind(address=address)
    at_node = types.client_command_codec.decode(types.client_command_codec.encode(command))
    for proposed in (command, at_node):
        assert given(types.decode_request(types.encode_request(proposed)).address) == given(address)


@dataclass(frozen=True)
class Parcel:
    address: Address = NOWHERE


@dataclass(frozen=True)
class Letter:
    address: Address = NOWHERE

    def __post_init__(self) -> None:
        """With this, decoding does not leave the default to the constructor."""


@pytest.mark.parametrize(
    "default", [Parcel(), Parcel(Address(city="")), Parcel(Address()), Letter(), Letter(Address())]
)
def test_default_inside_a_default_is_recorded_without_its_set_fields_and_keeps_them(default: Any) -> None:
    inner = type(default)
    kind = make_dataclass("Post", [("item", inner, default)])
    types = types_of(kind)
    _, recorded = types.request_codec.shape[1][1]["item"]
    assert cbor2.loads(recorded) == {}

    for item in (default, inner(), inner(Address()), inner(Address(city=""))):
        arrived = types.decode_request(types.encode_request(kind(item)))
        assert given(arrived.item.address) == given(item.address)


def test_member_that_lacks_a_field_refuses_it_only_if_it_is_set() -> None:
    at_member = types_of(OLD).client_command_codec
    at_client = types_of(NEW).client_command_codec
    assert at_member.decode(at_client.encode(NEW(admin=False))).model_fields_set == {"admin"}
    with pytest.raises(zc.ConversionError, match="unknown field 'banned'"):
        at_member.decode(at_client.encode(NEW(banned=False)))

    old_shape = types_of(OLD).request_codec.shape
    assert types_of(NEW).request_codec.find_incompatibility(NEW(admin=False), old_shape) == ""
    assert types_of(NEW).request_codec.find_incompatibility(NEW(banned=False), old_shape) == "request.banned"


def test_release_in_which_the_model_is_a_dataclass_reads_its_entries_and_calls() -> None:
    plain = make_dataclass("Patch", [("admin", bool, False)])
    entry = types_of(OLD).encode_request(OLD(admin=False))
    call = types_of(OLD).client_command_codec.encode(OLD(admin=False))
    assert types_of(plain).decode_request(entry) == plain()
    assert types_of(plain).client_command_codec.decode(call) == plain()
