"""With ``previous``, each node and each rehearsal has machines from its own calls of the application's factories."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus import Application, FunctionStateMachine, SnapshotRestored
from zlayer_consensus.testing import Cluster


class _UniqueNames:
    def __init__(self) -> None:
        self._index: set[str] | None = None

    def apply(self, names: list[str], name: str) -> str:
        if self._index is None:
            self._index = set(names)
        if name in self._index:
            return "exists"

        self._index.add(name)
        names.append(name)
        return "added"


class FactoryTests(SynchronousTestCase):
    """Each version's factory makes an object with an index that follows from the state, whose method is ``apply``."""

    def setUp(self) -> None:
        self.calls: list[int] = []
        self.first = self.release(1, None)
        self.second = self.release(2, self.first)
        self.third = self.release(3, self.second)

    def release(self, version: int, previous: Application | None) -> Application:
        def make_machine() -> FunctionStateMachine:
            self.calls.append(version)
            return FunctionStateMachine([], _UniqueNames().apply)

        if previous is None:
            return Application(make_machine)
        return Application(make_machine, version=version, previous=previous, migrate=lambda names, context: names)

    def test_nodes_in_one_process_do_not_share_what_a_factory_has_made(self) -> None:
        cluster: Cluster = self.enterContext(Cluster(self.second))
        self.assertEqual(cluster.propose("anna"), "added")
        cluster.advance(1)
        self.assertEqual([cluster.at(each).read_state(list) for each in (1, 2, 3)], [["anna"]] * 3)

    def test_rehearsal_does_not_share_what_a_factory_has_made_with_the_node(self) -> None:
        cluster: Cluster = self.enterContext(Cluster(self.first, 1))
        cluster.propose("anna")
        cluster.crash(1)
        cluster.restart(1, self.third)
        cluster.advance_until(lambda: cluster.status().applied_version == 3)
        self.assertEqual(cluster.read_state(list), ["anna"])

    def test_factories_are_called_once_for_the_node_and_once_for_its_rehearsal_and_not_at_the_rise(self) -> None:
        self.assertEqual(self.calls, [])
        cluster: Cluster = self.enterContext(Cluster(self.first))
        cluster.propose("anna")
        for node_id in (1, 2, 3):
            self.calls.clear()
            cluster.restart(node_id, self.third)
            cluster.wait(cluster.node(node_id).wait.ready())
            self.assertEqual(self.calls, [1, 2, 3] * 2)

        cluster.advance_until(lambda: all(cluster.at(each).status().applied_version == 3 for each in (1, 2, 3)))
        self.assertEqual(self.calls, [1, 2, 3] * 2)

    def test_factories_are_not_called_for_a_snapshot_from_the_leader(self) -> None:
        cluster: Cluster = self.enterContext(Cluster(self.second))
        cluster.propose("anna")
        cluster.snapshot()
        self.calls.clear()

        joining = cluster.start_node()
        changes: list[Any] = []
        joining.on_state_change(changes.append)
        cluster.add_member(joining.node_id, joining.peer_address)
        self.assertIn(SnapshotRestored, map(type, changes))
        self.assertEqual(self.calls, [1, 2])

    def test_subclass_of_function_state_machine_is_refused(self) -> None:
        class Subclass(FunctionStateMachine):
            pass

        application = self.second.replace(state=lambda: Subclass([], _UniqueNames().apply))
        self.assertIn("no subclass", str(self.assertRaises(TypeError, application.make_machine)))
