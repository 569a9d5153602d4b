"""Restoring the backups of survivors: which one is chosen, and what the new cluster has."""

from __future__ import annotations

import random
from dataclasses import replace
from io import BytesIO
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.disasters import back_up_directory, restore, restore_survivors, verified
from tests.kits.simulated_nodes.node_cluster import ChunkedMachine, DiskCluster
from tests.kits.storage.backups import Directory, real_snapshot, voters
from tests.kits.storage.crashes import power_failures
from tests.kits.storage.log_store import DIRECTORY, content, entries, entry, log_on, records
from zlayer_consensus import ApplyContext, ConsensusNode
from zlayer_consensus.errors import CannotRestore, VersionTooOld
from zlayer_consensus.raft import (
    MAX_TERM,
    NEW_CLUSTER,
    ChangeVoters,
    Entry,
    EntryKind,
    FeatureLevels,
    HardState,
    LogId,
    LogWrite,
    Membership,
)
from zlayer_consensus.storage._offline.backup import BackupDamage, BackupFile
from zlayer_consensus.storage._offline.restore import NewMember, RestorePlan, restore_backup
from zlayer_consensus.testing import SimulatedFileSystem

NOW_MS = 1_800_000_000_000
NOW = NOW_MS // 1000


def plan_for(*directories: Directory) -> RestorePlan:
    return RestorePlan([each.backup() for each in directories])


def chosen(*directories: Directory) -> int | None:
    """Return the node whose backup is chosen, which must not depend on their order."""
    [node_id] = {plan_for(*order).chosen.header.stale_of for order in (directories, directories[::-1])}
    return node_id


class BackupChoiceTests(SynchronousTestCase):
    """``RestorePlan`` chooses which of several backups to restore."""

    def test_log_with_the_highest_term_and_then_index_is_chosen(self) -> None:
        one = Directory(1, (1, 20), commit=10)
        self.assertEqual(chosen(one, Directory(2, (1, 15), (2, 17), commit=15)), 2)
        self.assertEqual(chosen(one, Directory(2, (1, 19), commit=19)), 1)

    def test_log_that_lacks_a_committed_entry_is_not_chosen(self) -> None:
        """As in figure 8 of the Raft paper, a later term may belong to a leader that never had a majority (H-20)."""
        later = Directory(2, (1, 10), (3, 20), commit=10)
        self.assertEqual(chosen(Directory(1, (1, 10), (2, 15), commit=11), later), 1)
        self.assertEqual(chosen(Directory(1, (1, 10), (2, 15), commit=10), later), 2)

    def test_backup_with_a_snapshot_is_chosen_over_a_later_log_that_conflicts_with_it(self) -> None:
        """Entries in a snapshot are committed, even if the recorded commit index is lower."""
        knows = Directory(1, (1, 10), (2, 15), commit=5)
        knows.save_snapshot(LogId(2, 12))
        self.assertEqual(chosen(knows, Directory(2, (1, 10), (3, 20), commit=10)), 1)

    def test_damaged_members_backup_is_chosen_if_it_has_the_longest_log(self) -> None:
        damaged = Directory(1, (1, 30), commit=30)
        damaged.damage(21)
        self.assertEqual(chosen(damaged, Directory(2, (1, 15), commit=15)), 1)
        self.assertEqual(chosen(damaged, Directory(2, (1, 25), commit=15)), 2)

    def test_online_backup_is_chosen_only_if_it_is_ahead_of_the_survivors(self) -> None:
        online = verified(real_snapshot().file())
        behind, ahead = Directory(1, (4, 60)).backup(), Directory(1, (4, 75)).backup()
        self.assertIs(RestorePlan([behind, online]).chosen, online)
        self.assertIs(RestorePlan([online, ahead]).chosen, ahead)

    def test_conflicting_entries_of_other_backups_are_reported_as_dropped(self) -> None:
        plan = plan_for(
            Directory(1, (1, 10), (2, 20), commit=8), Directory(2, (1, 12), (3, 14)), Directory(3, (1, 11), commit=9)
        )
        self.assertEqual([list(plan.dropped(each)) for each in plan.backups], [list(range(11, 21)), [], []])

    def test_backups_of_different_clusters_are_refused(self) -> None:
        error = self.assertRaises(CannotRestore, plan_for, Directory(1, (1, 5)), Directory(2, cluster=b"z" * 16))
        self.assertIn("different clusters", str(error))

    def test_backup_without_cluster_id_cannot_be_combined_with_other_backups(self) -> None:
        directories = Directory(1, (1, 5)), Directory(2, (1, 5))
        for each in directories:
            each.disk.remove(f"{DIRECTORY}/identity")
        self.assertRaises(CannotRestore, plan_for, *directories)
        self.assertEqual(chosen(directories[0]), 1)

    def test_restore_plan_lists_the_intact_members_if_they_are_a_majority(self) -> None:
        self.assertEqual(plan_for(*(Directory(n, (1, 5)) for n in (1, 2, 4))).intact_majority, [1, 2, 4])

    def test_intact_majority_excludes_damaged_duplicate_non_member_and_maximum_term_backups(self) -> None:
        """Two of five members are intact, and none of these third backups makes them a majority."""
        pair = Directory(1, (1, 5)), Directory(2, (1, 5))
        damaged, without_terms = Directory(3, (1, 5)), Directory(3, (1, 5))
        damaged.damage(3)
        without_terms.write(LogWrite(hard_state=HardState(MAX_TERM, 0, 0)))
        for third in (damaged, without_terms, pair[0], Directory(9, (1, 5))):
            self.assertEqual(plan_for(*pair, third).intact_majority, [])

    def test_majority_is_not_intact_unless_an_intact_voter_has_every_committed_entry(self) -> None:
        """The voters look intact, but one of them is on a reverted volume (S-27)."""
        behind = [Directory(n, (1, 5), commit=5) for n in (1, 2, 3)]
        damaged = Directory(4, (1, 9), commit=8)
        damaged.damage(9)
        for ahead in (damaged.backup(), Directory(9, (1, 8), commit=8).backup()):
            self.assertEqual(RestorePlan([*(each.backup() for each in behind), ahead]).intact_majority, [])
        self.assertEqual(plan_for(*behind, damaged, Directory(5, (1, 8), commit=5)).intact_majority, [1, 2, 3, 5])

    def test_majority_is_not_intact_if_only_a_learner_has_every_committed_entry(self) -> None:
        config = Entry.make(2, 1, EntryKind.CONFIG, replace(voters(1, 2, 3, 4), voters=frozenset({1, 2, 3})).encode())
        directories = [Directory(n) for n in (2, 3, 4)]
        for each in directories:
            each.write(LogWrite(entries=(config,), hard_state=HardState(1, 0, 2)))
        self.assertEqual(plan_for(*directories).intact_majority, [2, 3, 4])
        directories[-1].append(3, 5, term=1, commit=5)
        self.assertEqual(plan_for(*directories).intact_majority, [])


class RestoredLogTests(SynchronousTestCase):
    def restore(self, plan: RestorePlan, disk: SimulatedFileSystem, *others: str) -> None:
        paths = enumerate([DIRECTORY, *others], 7)
        members = [NewMember(n, f"new-{n}:7001", f"new-{n}:8001", f"node-{n}", path) for n, path in paths]
        restore_backup(disk, plan, members, b"", NOW_MS, random.Random(0).randbytes)

    def restored(self, *directories: Directory) -> tuple[HardState, list[Entry]]:
        disk = SimulatedFileSystem()
        self.restore(plan_for(*directories), disk)
        with log_on(disk.crash("none"), node_id=7) as (log, start):
            return start.hard_state, content(log, start)

    def test_restored_log_keeps_the_entries_and_ends_with_a_new_cluster_marker(self) -> None:
        """The marker's term is the time in seconds, and it continues the cluster time."""
        other = Directory(2, (1, 10))
        other.write(LogWrite(entries=(Entry.make(11, 3, EntryKind.NOOP, elapsed_ms=1 << 40),)))
        state, (_, *kept, marker) = self.restored(Directory(1, (1, 20), commit=15), other)
        self.assertEqual((kept, state), (list(entries(2, 20)), HardState(NOW, 0, 21)))
        self.assertEqual((marker.id, marker.time_ms, marker.elapsed_ms), (LogId(NOW, 21), NOW_MS, 20))
        self.assertTrue(marker.payload.startswith(NEW_CLUSTER))

    def test_restore_keeps_all_entries_of_a_log_of_several_megabytes(self) -> None:
        directory = Directory(1)
        large = tuple(entry(index, 1, bytes([index]) * 400_000) for index in range(2, 9))
        directory.write(LogWrite(entries=large))
        self.assertEqual(self.restored(directory)[1][1:-1], list(large))

    def test_restore_replaces_only_the_members_in_configuration_entries(self) -> None:
        """Each configuration gets the members of the new cluster, but keeps its feature levels and schema."""
        joint = replace(voters(1, 2, 3, 4, 5), levels=FeatureLevels(2, 3), schema=b"three").after(
            ChangeVoters(frozenset({1, 2}))
        )
        final = replace(joint.left_joint(), levels=FeatureLevels(2, 4), schema=b"four")
        directory = Directory(1)
        configs = (entry(index, 1, each.encode(), EntryKind.CONFIG) for index, each in ((2, joint), (3, final)))
        directory.write(LogWrite(entries=tuple(configs)))
        found = [Membership.decode(each.payload) for each in self.restored(directory)[1][:-1]]
        self.assertEqual(
            [(each.levels.application, each.schema) for each in found], [(1, b""), (3, b"three"), (4, b"four")]
        )
        for each in found:
            self.assertEqual(each, Membership.initial([found[0].members[7]], each.levels, each.schema))

    def test_restore_resets_a_term_that_is_used_up(self) -> None:
        directory = Directory(1, (3, 5))
        directory.write(LogWrite(hard_state=HardState(MAX_TERM, 0, 5)))
        self.assertTrue(plan_for(directory).terms_used_up)
        self.assertEqual(self.restored(directory)[0], HardState(NOW, 0, 6))

    def test_new_term_is_above_that_of_every_backup_if_the_clock_is_below_it(self) -> None:
        other = Directory(2, (1, 10), (NOW + 70, 11), commit=10)
        state, _ = self.restored(Directory(1, (1, 10), (NOW + 50, 15), commit=15), other)
        self.assertEqual(state.term, NOW + 71)

    def test_new_term_is_above_that_of_an_election_without_entries(self) -> None:
        other = Directory(2, (1, 3))
        other.write(LogWrite(hard_state=HardState(NOW + 70, 2, 0)))
        self.assertEqual(self.restored(Directory(1, (1, 5), commit=5), other)[0].term, NOW + 71)

    def test_new_term_is_above_those_of_entries_that_are_cut_off(self) -> None:
        backup = Directory(1, (1, 5), (NOW + 70, 8), commit=8).backup()
        backup.cut_before(6)
        disk = SimulatedFileSystem()
        self.restore(RestorePlan([backup]), disk)
        with log_on(disk, node_id=7) as (_, start):
            self.assertEqual(start.last, LogId(NOW + 71, 6))

    def test_new_term_is_the_time_of_the_backup_if_the_clock_is_before_that(self) -> None:
        directory = Directory(1, (1, 5))
        directory.write(LogWrite(entries=(Entry.make(6, 1, EntryKind.NOOP, time_ms=NOW_MS + 3_600_000),)))
        self.assertEqual(self.restored(directory)[0].term, NOW + 3600)

    def test_restore_fails_and_leaves_nothing_if_the_backup_changes_after_verification(self) -> None:
        file = BytesIO(back_up_directory(Directory(1, (1, 5)).disk, DIRECTORY))
        backup = BackupFile(file)
        backup.verify()
        file.getbuffer()[-40] ^= 1
        disk = SimulatedFileSystem()
        self.assertRaises(BackupDamage, self.restore, RestorePlan([backup]), disk)
        self.assertEqual(disk.list("/"), [])

    def test_power_failure_during_restore_leaves_all_directories_complete_or_none(self) -> None:
        """Once the first directory has its final name, the others are complete too."""
        directory = Directory(1, (1, 12), commit=8)
        directory.save_snapshot(LogId(1, 5))
        disk, plan, complete = SimulatedFileSystem(), plan_for(directory), 0
        for when, left in power_failures(disk, lambda: self.restore(plan, disk, "/other")):
            if left.exists(DIRECTORY):
                complete += 1
                for path in (DIRECTORY, "/other" if left.exists("/other") else "/other.tmp"):
                    backup = verified(back_up_directory(left, path))
                    assert backup.header.directory is not None
                    self.assertEqual((backup.header.directory.damage, backup.commit_index), ((), 13), when)
                    self.assertEqual(list(backup.entries())[:-1], list(entries(6, 12)), when)
        self.assertGreater(complete, 0)


class Versions(ChunkedMachine):
    """Records the version at which each command is applied."""

    def apply(self, command: Any, context: ApplyContext) -> Any:
        self.state["versions"] = [*self.state.get("versions", []), context.version]
        return super().apply(command, context)


class NewClusterTests(SynchronousTestCase):
    """Nodes start on the restored directories."""

    def setUp(self) -> None:
        self.cluster = DiskCluster(self, application=lambda: (Versions(),))

    def put(self, *keys: str) -> None:
        for key in keys:
            self.cluster.result(self.cluster.leader().propose(["set", key, 1]))

    def state(self, node: ConsensusNode) -> dict[str, Any]:
        found: dict[str, Any] = self.cluster.result(node.read_state(lambda machine: dict(machine.state)))
        return found

    def keys(self, *ids: int) -> set[str]:
        """Start nodes, check that they take a write and agree, and return the keys that they had."""
        nodes = [self.cluster.make(node_id) for node_id in ids]
        self.put("new")
        states = [self.state(node) for node in nodes]
        self.assertEqual(states, [states[0]] * len(ids))
        self.assertEqual(nodes[0].serving.membership.voters, set(ids))
        return set(states[0]) - {"new", "versions"}

    def test_restored_cluster_has_the_writes_of_the_most_up_to_date_backup(self) -> None:
        leader = self.cluster.bootstrap(1, 2, 3, 4, 5)
        behind, ahead = [node_id for node_id in range(1, 6) if node_id != leader.node_id][:2]
        self.put("both")
        self.cluster.settle()
        self.cluster.power_failure(behind)
        self.put("one")
        self.cluster.settle()
        self.cluster.power_failure(ahead)
        self.put("none")
        backups = [back_up_directory(self.cluster.disks[node_id]) for node_id in (behind, ahead)]
        restore(self.cluster, backups, 1, 2, 3, time_ms=NOW_MS)
        self.assertEqual(self.keys(1, 2, 3), {"both", "one"})

    def test_single_node_restored_from_a_damaged_log_keeps_the_writes_before_the_damage(self) -> None:
        node = self.cluster.bootstrap(1)
        self.put("in the snapshot")
        self.cluster.result(node.snapshot())
        self.put("in the log", "damaged")
        index = node.metrics().last.index
        self.put("after")
        self.cluster.power_failure(1)
        disk = self.cluster.disks[1]
        [path] = [f"/data/wal/{name}" for name in disk.list("/data/wal") if name.endswith(".seg")]
        [record] = [each for each in records(disk, path) if each.entries and each.last == index]
        disk.corrupt(path, record.position + 100, b"\xee")
        restore_survivors(self.cluster, 1, time_ms=NOW_MS)
        self.assertEqual(self.keys(1), {"in the snapshot", "in the log"})

    def test_id_of_a_removed_member_can_be_reused_after_a_restore(self) -> None:
        leader = self.cluster.bootstrap(1, 2, 3)
        removed = leader.node_id % 3 + 1
        self.put("before")
        self.cluster.power_failure(removed)
        self.cluster.result(leader.remove_member(removed))
        self.put("after")
        self.cluster.power_failure(*self.cluster.nodes)
        restore(self.cluster, back_up_directory(self.cluster.disks[leader.node_id]), removed, 9, time_ms=NOW_MS)
        self.assertEqual(self.keys(removed, 9), {"before", "after"})

    def test_restored_entries_are_applied_at_their_original_application_version(self) -> None:
        self.cluster.bootstrap(1)
        self.put("old")
        self.cluster.power_failure(1)
        self.cluster.version = 2
        node = self.cluster.make(1)
        self.cluster.until(lambda: node.serving.membership.levels.application == 2)
        self.put("upgraded")
        restore_survivors(self.cluster, 1, time_ms=NOW_MS)
        self.assertEqual(self.state(self.cluster.make(1))["versions"], [1, 2])
        self.cluster.power_failure(1)
        self.cluster.version = 1
        self.assertRaises(VersionTooOld, self.cluster.make, 1)
        self.flushLoggedErrors(VersionTooOld)

    def test_session_write_that_is_retried_after_a_restore_is_applied_only_once(self) -> None:
        leader = self.cluster.bootstrap(1)
        session = self.cluster.result(leader.register_session())
        self.cluster.result(leader.propose(["set", "a", 1], session=session, sequence=1))
        restore_survivors(self.cluster, 1, time_ms=NOW_MS)
        node = self.cluster.make(1)
        self.cluster.result(self.cluster.leader().propose(["set", "a", 1], session=session, sequence=1))
        self.assertEqual(self.state(node), {"a": 1, "versions": [1]})

    def test_restored_cluster_keeps_the_indexes_and_reissues_no_term_from_after_the_backup(self) -> None:
        node = self.cluster.bootstrap(1)
        self.put("before")
        index = self.cluster.result(node.snapshot()).index
        self.cluster.power_failure(1)
        backup = back_up_directory(self.cluster.disks[1])
        for _ in range(4):
            self.cluster.make(1)
            last_term = self.cluster.leader().metrics().term
            self.cluster.power_failure(1)

        restore(self.cluster, backup, 1, time_ms=NOW_MS)
        self.assertEqual(self.keys(1), {"before"})
        status = self.cluster.leader().metrics()
        self.assertGreater(status.term, last_term)
        self.assertLess(status.last.index, index + 10)

    def test_restored_cluster_elects_leaders_after_the_terms_were_exhausted(self) -> None:
        self.cluster.bootstrap(1)
        self.put("low term")
        self.cluster.power_failure(1)
        log = self.cluster.log_store(1)
        commit = self.cluster.result(log.open()).hard_state.commit
        self.cluster.result(log.write(LogWrite(hard_state=HardState(MAX_TERM - 1, 0, commit))))
        self.cluster.result(log.close())
        node = self.cluster.make(1)
        self.put("in the snapshot")
        self.cluster.result(node.snapshot())
        self.put("in the log")
        self.assertEqual(node.metrics().last.term, MAX_TERM)
        self.cluster.power_failure(1)
        restore(self.cluster, back_up_directory(self.cluster.disks[1]), 1, 2, time_ms=NOW_MS)
        self.assertEqual(self.keys(1, 2), {"low term", "in the snapshot", "in the log"})
        self.assertLess(self.cluster.leader().metrics().term, NOW + 10)
