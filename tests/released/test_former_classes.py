"""A class that was edited on its way from 0.2.0 does not change the meaning of the data in its backup."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass, field, replace
from tempfile import TemporaryDirectory
from types import MappingProxyType
from typing import Any, Final

from twisted.trial.unittest import SynchronousTestCase

import zlayer_consensus as zc
from zlayer_consensus._encoding import cbor
from zlayer_consensus.node import read_sessions
from zlayer_consensus.replicated import ClassMachine, ReleaseCheck, StateCopy
from zlayer_consensus.storage import BackupFile

from ._cases import RELEASES, Shelves, Stock, Warehouse


class EditedClassTests(SynchronousTestCase):
    def check(self, case: str, cls: type[zc.Replicated], version: int = 1, item_default_of: str = "") -> ReleaseCheck:
        """Try a class on a recorded backup.

        :param version: pretend that the application had this one.
        :param item_default_of: pretend that the parameter ``item`` of this method had a default.
        """
        machine: Any = zc.Application(cls).make_machine()
        assert isinstance(machine, ClassMachine)
        with (
            open(RELEASES / "0.2.0" / case / "state.backup", "rb") as file,
            TemporaryDirectory() as directory,
            closing(StateCopy(machine, directory)) as copy,
        ):
            backup = BackupFile(file)
            backup.verify()
            saved = backup.state()
            recorded = saved.point.membership
            schema = cbor.loads(recorded.schema)
            if item_default_of:
                request = schema["request"]
                request[request[0][2][item_default_of]][1]["item"][1] = cbor.dumps("bolt")
            levels = recorded.levels._replace(application=version)
            recorded = replace(recorded, levels=levels, schema=cbor.dumps(schema))
            assert saved.chunks is not None
            read_sessions(saved.chunks)
            copy.load_former(saved._replace(point=replace(saved.point, membership=recorded)))
            return copy.check(b"new")

    def test_another_default_of_an_attribute_is_refused(self) -> None:
        error = self.assertRaises(ValueError, self.check, "class", ShelvesWithFullStock)
        self.assertIn("state.stock.counts", str(error))

    def test_another_default_of_a_parameter_is_refused_only_if_its_method_has_timers(self) -> None:
        for case, cls in (("class", Shelves), ("database", Warehouse)):
            error = self.assertRaises(ValueError, self.check, case, cls, item_default_of="_expire")
            self.assertIn("_expire.item", str(error))
            self.assertEqual(self.check(case, cls, item_default_of="add").error, "")

    def test_new_field_and_constant_are_accepted(self) -> None:
        self.assertEqual(self.check("class", ShelvesWithOwner).error, "")

    def test_next_migration_of_a_database_runs_even_if_the_version_was_higher(self) -> None:
        found = self.check("database", WarehouseWithOwner, version=3)
        self.assertEqual((found.error, found.migrations), ("", ("2", "on_new_cluster")))


@dataclass
class FullStock(Stock):
    counts: dict[str, int] = field(default_factory=lambda: {"bolt": 100})


@dataclass
class ShelvesWithFullStock(Shelves):
    stock: FullStock = field(default_factory=FullStock)


@dataclass
class ShelvesWithOwner(Shelves):
    LIMIT: Final = 3
    owner: str = ""


class WarehouseWithOwner(Warehouse):
    migrations = MappingProxyType({2: "ALTER TABLE stock ADD COLUMN owner TEXT"})
