"""A model in a call keeps which of its fields were set."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, make_dataclass
from typing import Any
from uuid import UUID, uuid4

import cbor2
import pytest
from pydantic import BaseModel, Field, create_model

import zlayer_consensus as zc
from tests.kits.simulated_nodes.live_queries import Follower
from zlayer_consensus._encoding.method_calls import ENCODED_ALL_SET, identity_of, without_unset
from zlayer_consensus._encoding.raft_types import EncodedCommand
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._encoded_calls import call_text
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.errors import SessionSequenceReused
from zlayer_consensus.testing import Cluster

from .test_constraints import taking


class Patch(BaseModel):
    name: str = ""
    admin: bool = False
    mail: str | None = None
    key: UUID = Field(default_factory=uuid4)
    others: list[Patch] = []


class Users(replicated.Replicated):
    @replicated.command
    def update(self, patch: Patch) -> dict[str, Any]:
        return patch.model_dump(exclude_unset=True)

    @replicated.query
    def preview(self, patch: Patch) -> dict[str, Any]:
        return patch.model_dump(exclude_unset=True)

    @replicated.command
    def later(self, patch: Patch) -> None:
        self.timers.set(Users.update(patch), after=60)
        self._verify.enqueue(patch)

    @replicated.command
    def cancel(self, patch: Patch) -> bool:
        return self.timers.cancel(Users.update(patch))

    @replicated.task
    @staticmethod
    def _verify(patch: Patch) -> zc.Command[Any, Any]:
        return Users.update(patch)


@dataclass
class Fields(Users):
    pass


class Tables(Users, ReplicatedDatabase):
    pass


GIVEN: dict[str, Any] = {"admin": False, "mail": None, "others": [{"name": "bert"}]}
TYPES: Any = zc.Application(Fields).types


def results_on_every_route(cluster: Cluster, patch: Patch) -> list[object]:
    follower = cluster.wait_for_leader() % 3 + 1
    update, preview, results = Users.update(patch), Users.preview(patch), list[object]()

    async def in_batches() -> list[object]:
        async with cluster.aio_client() as client:
            return [*await asyncio.gather(*map(client.propose, [update] * 3)), await client.wait_until(preview)]

    client = cluster.client()
    results += [client.propose(update), client.query(preview), client.wait_until(preview), *asyncio.run(in_batches())]
    results += [cluster.propose(update), cluster.at(follower).propose(update)]
    changes: list[Any] = []
    cluster.node(follower).on_state_change(changes.append)
    cluster.propose(Users.later(patch))
    cluster.run_tasks()
    cluster.skip(61)
    cluster.advance(1)
    return results + [each.result[0].result for each in changes if isinstance(each, zc.TimerFired)]


@pytest.mark.parametrize("kind", [Fields, Tables])
def test_method_sees_the_fields_that_its_caller_has_set_on_every_route(kind: Any) -> None:
    with Cluster(kind) as cluster:
        assert results_on_every_route(cluster, Patch(**GIVEN)) == [GIVEN] * 11
        assert cluster.query(Users.preview(Patch(**GIVEN))) == GIVEN
        codec = zc.Application(kind).types.client_command_codec
        assert cluster.propose(codec.from_json({"update": {"patch": GIVEN}})) == GIVEN


def test_set_fields_tell_live_queries_apart_but_not_timers() -> None:
    one, other = Patch(key=(key := uuid4())), Patch(key=key, admin=False)
    with Cluster(Fields, 1) as cluster:
        followers = [Follower(cluster.node().watch(Users.preview(each))) for each in (one, other)]
        cluster.advance(1)
        assert [each.results for each in followers] == [[{"key": key}], [{"key": key, "admin": False}]]
        cluster.propose(Users.later(one))
        assert cluster.propose(Users.cancel(other))


class Small(BaseModel):
    admin: bool = False
    mail: str | None = None
    key: UUID | None = None


@dataclass
class Kept(replicated.Replicated):
    models: list[Small] = field(default_factory=list)
    dumps: list[dict[str, Any]] = field(default_factory=list)

    @replicated.command
    def later(self, patch: Small) -> None:
        self.timers.set(Kept._keep_model(patch), after=60)
        self.timers.set(Kept._keep_dump(patch.model_dump(exclude_unset=True)), after=60)

    @replicated.command
    def _keep_model(self, patch: Small) -> None:
        self.models.append(patch)

    @replicated.command
    def _keep_dump(self, patch: dict[str, Any]) -> None:
        self.dumps.append(patch)

    @replicated.query
    def kept(self) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
        return [each.model_dump(exclude_unset=True) for each in self.models], self.dumps


def test_patch_is_kept_in_a_timer_or_a_field_only_as_its_dump() -> None:
    patches: list[dict[str, Any]] = [{"admin": False}, {"mail": None}, {"key": uuid4()}]
    with Cluster(Kept) as cluster:
        for each in patches:
            cluster.propose(Kept.later(Small(**each)))
        cluster.skip(61)
        assert cluster.at(cluster.wait_for_leader() % 3 + 1).query(Kept.kept()) == ([{}, patches[2]], patches)


def test_other_default_of_the_caller_or_a_field_that_it_lacks_does_not_count_as_set() -> None:
    patch = {"key": {b"U": str(uuid4())}, "name": "former default", "mail": None, b"unset": "key name"}
    decoded = TYPES.decode_request(cbor2.dumps({"update": {"patch": patch}})).arguments["patch"]
    assert (decoded.name, decoded.model_fields_set) == ("former default", {"mail"})


@pytest.mark.parametrize("later", [create_model("Name", name=(str, ...)), make_dataclass("Name", [("name", str)])])
def test_release_whose_class_has_no_defaults_or_is_no_model_reads_the_call(later: Any) -> None:
    before = taking(model := create_model("Name", name=(str, "")))
    data = zc.Application(before).types.encode_request(before.put(model(name="bert")))
    decoded: Any = zc.Application(taking(later)).types.decode_request(data)
    assert decoded.arguments == {"value": later(name="bert")}


def test_operator_sees_only_the_values_of_a_call() -> None:
    assert "unset" not in call_text(TYPES.encode_request(Users.update(Patch())))


def test_removing_the_key_keeps_data_that_looks_like_the_key() -> None:
    data = TYPES.encode_request(Users.update(Patch(name="Eunset")))
    assert TYPES.decode_request(without_unset(data)).arguments["patch"].name == "Eunset"


def test_repetition_gets_the_result_of_an_attempt_that_did_not_say_which_fields_are_set() -> None:
    """A member whose release has a dataclass in place of the model encodes a client's call so."""
    call = Users.update(Patch(name="bert"))
    former = EncodedCommand(call, without_unset(TYPES.encode_request(call)))
    with Cluster(Fields, 1) as cluster:
        node: Any = cluster.node()
        session = cluster.wait(node.register_session())
        first, second = (cluster.wait(node.propose(each, session=session, sequence=1)) for each in (former, call))
        assert first == second


class Options(BaseModel):
    notify: bool = False


class Role(BaseModel):
    admin: bool


class Grant(BaseModel):
    role: Role
    options: list[Options]


@dataclass
class Rights(replicated.Replicated):
    @replicated.command
    def assign(self, role: Role) -> int:
        return self.context.index

    @replicated.command
    def grant(self, grant: Grant) -> int:
        return self.context.index


def test_value_stays_set_if_the_model_has_gained_its_first_default() -> None:
    later = create_model("Role", admin=(bool, False))
    old, new = (zc.Application(taking(each)) for each in (Role, later))

    def set_fields(data: bytes) -> list[set[str]]:
        through_old_member = old.types.encode_request(old.types.decode_request(data))
        calls: list[Any] = [new.types.decode_request(each) for each in (data, through_old_member)]
        return [each.arguments["value"].model_fields_set for each in calls]

    for application, value, expected in (
        (old, Role(admin=False), {"admin"}),
        (new, later(admin=False), {"admin"}),
        (new, later(), set()),
    ):
        cls: Any = application.types.request
        assert set_fields(application.types.encode_request(cls.put(value))) == [expected] * 2


@pytest.mark.parametrize(
    "call",
    [Rights.assign(Role(admin=False)), Rights.grant(Grant(role=Role(admin=False), options=[Options(notify=True)]))],
    ids=["without defaults", "mixed"],
)
def test_repetition_of_a_call_with_a_model_gets_the_first_result(call: Any) -> None:
    with Cluster(Rights) as cluster:
        session = cluster.wait(cluster.node().register_session())
        nodes: list[Any] = [cluster.node(each) for each in (1, 2, 3)]
        first = cluster.wait(nodes[0].propose(call, session=session, sequence=1))
        assert [cluster.wait(each.propose(call, session=session, sequence=1)) for each in nodes] == [first] * 3
        with pytest.raises(SessionSequenceReused):
            cluster.wait(nodes[0].propose(Rights.assign(Role(admin=True)), session=session, sequence=1))


@pytest.mark.parametrize("count", [0, 1, 22, 23, 24, 254])
def test_identity_of_a_call_lacks_the_mark_of_set_fields_for_models_of_any_size(count: int) -> None:
    fields: dict[str, Any] = {f"field{number}": (int, ...) for number in range(count)}
    cls = taking(list[model := create_model("Wide", **fields)])  # type: ignore[misc]
    data = zc.Application(cls).types.encode_request(cls.put([model(**dict.fromkeys(fields, 0xB8))] * 2))
    assert identity_of(data) == without_unset(data) != data


def test_removing_the_key_keeps_text_that_looks_like_the_mark_of_a_model_without_defaults() -> None:
    cls = taking(model := create_model("Note", text=(str, ...)))
    types: Any = zc.Application(cls).types
    data = types.encode_request(cls.put(note := model(text=ENCODED_ALL_SET.decode() * 2)))
    assert types.decode_request(without_unset(data)).arguments["value"] == note


def test_repetition_gets_the_first_result_if_the_call_has_text_that_looks_like_that_mark() -> None:
    call = Users.update(Patch(name=ENCODED_ALL_SET.decode()))
    with Cluster(Fields, 1) as cluster:
        node: Any = cluster.node()
        session = cluster.wait(node.register_session())
        first = cluster.wait(node.propose(call, session=session, sequence=1))
        assert cluster.wait(node.propose(call, session=session, sequence=1)) == first
