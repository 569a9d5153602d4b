"""Good and bad releases of one class, for deploys to real processes."""

from __future__ import annotations

import os
from dataclasses import dataclass, field

from zlayer_consensus.contrib import replicated


@dataclass
class First(replicated.Replicated, name="bank"):
    receipts: set[int] = field(default_factory=set)

    @replicated.command
    def deposit(self, receipt: int) -> None:
        self.receipts.add(receipt)

    @replicated.query
    def all(self) -> set[int]:
        return self.receipts


@dataclass
class Good(First, name="bank"):
    @replicated.command
    def ping(self) -> None:
        pass


@dataclass
class BugInBody(Good, name="bank"):
    @replicated.command
    def deposit(self, receipt: int) -> None:
        raise KeyError("the text of the bug")


@dataclass
class BugInNewMethod(Good, name="bank"):
    @replicated.command
    def audit(self) -> None:
        raise KeyError("the text of the bug")


@dataclass
class Fatal(Good, name="bank"):
    @replicated.command
    def deposit(self, receipt: int) -> None:
        os._exit(1)


@dataclass
class Migrated(Good, name="bank"):
    """It reads only the new field, and so would miss what an older release wrote after its migration."""

    migrations = {"copy": lambda data: data.update(copies=set(data["receipts"]))}
    copies: set[int] = field(default_factory=set)

    @replicated.command
    def deposit(self, receipt: int) -> None:
        self.receipts.add(receipt)
        self.copies.add(receipt)

    @replicated.query
    def all(self) -> set[int]:
        return self.copies


@dataclass
class Moved(Migrated, name="bank"):
    """It writes only the new field, and has a bug in a new method."""

    @replicated.command
    def deposit(self, receipt: int) -> None:
        self.copies.add(receipt)

    @replicated.command
    def audit(self) -> None:
        raise KeyError("the text of the bug")
