"""A class cannot be replayed, and the errors know that."""

from __future__ import annotations

from typing import Any

import zlayer_consensus as zc
from tests.kits.applications import library
from tests.kits.examples import example
from tests.kits.simulated_nodes.real_files import LibraryTestCase
from zlayer_consensus.errors import CannotReplay, TypesChanged

Seats = example("seats").Seats


class RefusalTests(LibraryTestCase):
    def refusal(self, old: Any, new: Any) -> str:
        """Return the error of a node that is restarted with another application."""
        self.start(old)
        self.cluster.run(1)
        self.cluster.stop(1)
        self.cluster.application = new
        return str(self.assertRaises(TypesChanged, self.cluster.make, 1))

    def test_replay_of_a_class_is_refused(self) -> None:
        self.assertIn("is a class", str(self.assertRaises(CannotReplay, zc.replay, Seats, self.data)))

    def test_class_in_place_of_a_machine_is_refused_with_a_pointer_to_the_replay(self) -> None:
        new = zc.Application(Seats)
        self.assertIn("zc.replay", self.refusal(library.tally.replace(name=new.name), new))

    def test_machine_in_place_of_a_class_is_refused_without_it_because_a_class_cannot_be_replayed(self) -> None:
        old = zc.Application(Seats)
        self.assertNotIn("zc.replay", self.refusal(old, library.tally.replace(name=old.name)))
