"""Releases of two classes, and data that they have written, for the commands that work without a cluster."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any

from pydantic import BaseModel, Field, field_validator, model_validator

import zlayer_consensus as zc
from tests.kits.real_nodes.served_node import served
from zlayer_consensus import blocking
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

NO_SNAPSHOT_AT_STOP = zc.ConsensusConfig(snapshot_policy="never")
"""With it, the last calls of a node that has stopped are only in its log."""


class Taken(zc.DomainError):
    pass


@dataclass
class Hold:
    customer: str


@dataclass
class Seats(replicated.Replicated, refusals=Taken):
    holds: dict[str, Hold] = field(default_factory=dict)

    @replicated.command
    def hold(self, seat: str, customer: str) -> int:
        if seat in self.holds:
            raise Taken(f"{seat} is taken")
        self.holds[seat] = Hold(customer)
        self.timers.set(Seats._expire(seat), after=3600)
        return len(self.holds)

    @replicated.command
    def _expire(self, seat: str) -> None:
        del self.holds[seat]

    @replicated.command
    def divide(self) -> float:
        return 1 / 0


@dataclass
class WithoutFields(replicated.Replicated, name="Seats"):
    pass


class ValidatedHold(BaseModel):
    customer: str = Field(alias="name")
    tags: tuple[str, ...] = ()

    @model_validator(mode="after")
    def _is_capitalized(self) -> ValidatedHold:
        if not self.customer.istitle():
            raise ValueError(f"{self.customer} is not capitalized")
        return self


class ParsingHold(ValidatedHold):
    @field_validator("tags", mode="before")
    @classmethod
    def _split(cls, text: str) -> list[str]:
        """It cannot take its own result."""
        return text.split()


class ShortHold(BaseModel):
    customer: str = Field(alias="name", max_length=3)


@dataclass
class Parsing(Seats, name="Seats"):
    holds: dict[str, ParsingHold] = field(default_factory=dict)  # type: ignore[assignment]


@dataclass
class Short(Seats, name="Seats"):
    holds: dict[str, ShortHold] = field(default_factory=dict)  # type: ignore[assignment]


@dataclass
class Sale:
    buyer: str


@dataclass
class RenamedWithoutMigration(replicated.Replicated, name="Seats"):
    holds: dict[str, Sale] = field(default_factory=dict)


def _rename(data: Any) -> None:
    for hold in data["holds"].values():
        hold["buyer"] = hold.pop("customer")


@dataclass
class Indexed(Seats, name="Seats"):
    migrations = MappingProxyType({"upper": lambda data: data["holds"]["A2"].update(customer="Bert")})
    by_customer = replicated.Index("holds", "customer")


@dataclass
class WronglyIndexed(Seats, name="Seats"):
    by_buyer = replicated.Index("holds", "buyer")


@dataclass
class Renamed(RenamedWithoutMigration, name="Seats"):
    """It has lost ``divide``, and the method of its timers."""

    migrations = MappingProxyType({"buyer": _rename})

    @replicated.command
    def hold(self, seat: str, customer: str, minutes: int = 5) -> bool:
        return True


@dataclass
class Capitalized:
    customer: str

    def __post_init__(self) -> None:
        if not self.customer.istitle():
            raise ValueError(f"{self.customer} is not capitalized")


@dataclass
class Stricter(replicated.Replicated, name="Seats"):
    holds: dict[str, Capitalized] = field(default_factory=dict)


@dataclass
class FailsInNewCluster(Seats, name="Seats"):
    def on_new_cluster(self) -> None:
        raise KeyError("new")


def _pad(data: Any) -> None:
    data["holds"] |= {f"B{number}": {"customer": "x" * 100_000} for number in range(30)}


@dataclass
class Padded(Seats, name="Seats"):
    """Its migration takes several entries."""

    migrations = MappingProxyType({"pad": _pad})


class Jobs(ReplicatedDatabase):
    migrations = MappingProxyType({"jobs": "CREATE TABLE jobs (body TEXT)"})

    @replicated.command
    def add(self, body: str) -> None:
        self.db.execute("INSERT INTO jobs (body) VALUES (?)", [body])


class Prioritized(Jobs, name="Jobs"):
    migrations = MappingProxyType({"priority": "ALTER TABLE jobs ADD COLUMN priority INT DEFAULT 0"})


class RenamedJobs(Jobs, name="Jobs"):
    migrations = MappingProxyType({"text": "ALTER TABLE jobs RENAME body TO text"})


class UniqueJobs(Jobs, name="Jobs"):
    migrations = MappingProxyType({"unique": "CREATE UNIQUE INDEX bodies ON jobs (body)"})


class EditedJobs(ReplicatedDatabase, name="Jobs"):
    migrations = MappingProxyType({"jobs": "CREATE TABLE jobs (body BLOB)"})


def name_of(kind: type) -> str:
    """Return the name by which a command imports a class."""
    return f"{__name__}:{kind.__name__}"


def write_data(target: Path, *runs: tuple[type, Sequence[Any]]) -> Path:
    """Run a node with one class after the other, and propose calls. Those of the last run are only in its log."""
    target.mkdir()
    for number, (kind, calls) in enumerate(runs, 1):
        config = NO_SNAPSHOT_AT_STOP if number == len(runs) else zc.ConsensusConfig()
        with (
            served(zc.Application(kind), target, config=config) as address,
            blocking.ApplicationClient(kind, [address], discover=False, timeout=60) as client,
        ):
            for call in calls:
                try:
                    client.propose(call)
                except (zc.DomainError, zc.CallFailed):
                    continue
    return target
