"""The routes that show a class's data leave out what pydantic excludes."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Any
from urllib.request import Request, urlopen

import pytest
from pydantic import BaseModel, Field

import zlayer_consensus as zc
from tests.kits.applications.excluded import DECLARED, REFUSALS
from tests.kits.real_nodes.own_user import own_header
from tests.kits.real_nodes.served_node import served
from tests.kits.simulated_nodes.json_calls import post_json
from zlayer_consensus import blocking
from zlayer_consensus.contrib import replicated
from zlayer_consensus.testing import Cluster


@dataclass
class Card:
    label: str
    pin: Annotated[str, Field(exclude=True)]


class User(BaseModel):
    name: str
    password_hash: str = Field(exclude=True)
    cards: list[Card]
    boss: User | None = None


BOB = User(name="bob", password_hash="secret", cards=[])
ANN = User(name="ann", password_hash="secret", cards=[Card("a", "secret")], boss=BOB)
SHOWN = ANN.model_dump()


@dataclass
class Accounts(replicated.Replicated):
    users: dict[str, User] = field(default_factory=dict)
    last: User | Card | None = None
    pairs: list[tuple[int, User]] = field(default_factory=list)

    @replicated.command
    def register(self, user: User) -> None:
        self.users[user.name] = user
        self.last = user.model_copy(deep=True)
        self.pairs.append((1, user.model_copy(deep=True)))
        self.timers.set(Accounts._remind([user], "soon"), after=3600)

    @replicated.command
    def _remind(self, users: list[User], note: str) -> None:
        pass


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    application = zc.Application(Accounts)
    with served(application) as found:
        with blocking.ApplicationClient(application, [found], timeout=60) as client:
            client.propose(Accounts.register(ANN))
        yield found


def get(address: str, path: str) -> Any:
    with urlopen(Request(f"http://{address}/v1/{path}", headers=own_header(address)), timeout=60) as response:
        return json.load(response)


@pytest.mark.parametrize(
    ("options", "value"),
    [("users", SHOWN), ("users&key=ann", SHOWN), ("last", {"User": SHOWN}), ("pairs", [1, SHOWN])],
)
def test_field_lacks_them_at_any_depth(address: str, options: str, value: Any) -> None:
    page = get(address, f"fields?name={options}")
    assert [each["value"] for each in page["items"]] == [value]
    assert "password_hash" not in str(page)


def test_timer_lacks_the_arguments_that_have_them(address: str) -> None:
    [group] = get(address, "timers")["groups"]
    assert [each["call"] for each in group["calls"]] == ["_remind(note='soon', users=...)"]


@dataclass
class Hotel(replicated.Replicated, refusals=DECLARED):
    @replicated.command
    def book(self, refusal: str) -> None:
        raise REFUSALS[refusal]()

    @replicated.query
    def look(self, refusal: str) -> None:
        raise REFUSALS[refusal]()


@pytest.mark.parametrize("refusal", REFUSALS)
def test_refusal_lacks_them_at_the_leader_and_at_a_follower(refusal: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # Otherwise Cluster fails for a refusal that cannot arrive as its class, which a real node only logs.
    monkeypatch.setattr(zc.RaftTypes, "problem_of_refusal", lambda *_: "")
    with Cluster(Hotel, 2) as cluster:
        for node_id, name in itertools.product((1, 2), ("book", "look")):
            body = post_json(cluster, node_id, name, {"refusal": refusal})
            assert body["code"] == REFUSALS[refusal]().reason
            assert "secret" not in str(body)
