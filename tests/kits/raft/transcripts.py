"""Runs the commands of a transcript on a cluster of cores, and writes down every input and effect.

In a transcript, a line that starts with ``>`` is a command: a method of :class:`Script`, with its arguments. The
indented lines below it are its output. ``>>`` runs a command without output. All other lines are kept as they are.

A log position is written ``term-index``. Fields of a message that have their default value are left out.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

from msgspec import structs

from tests.kits.raft.core_cluster import CoreCluster, Node, member
from zlayer_consensus import raft

__all__ = ["run"]


def run(transcript: str) -> str:
    """Return the transcript with the output that its commands have now."""
    script = Script()
    lines = []
    for line in transcript.splitlines():
        if line.startswith(" "):
            continue
        lines.append(line)
        if line.startswith(">"):
            marker, command, *arguments = line.split()
            script.output.clear()
            getattr(script, command.replace("-", "_"))(*arguments)
            if marker == ">":
                lines += [f"    {each}" for each in script.output]
    return "\n".join(lines) + "\n"


def _ids(text: str) -> list[int]:
    return [int(each) for each in text.split(",")]


class Script:
    """The commands. No message is delivered, no write completes and no time passes unless a command says so."""

    def __init__(self) -> None:
        self.output: list[str] = []

    def cluster(self, size: str, *options: str) -> None:
        """Start nodes 1 to ``size``. An option is a setting, or ``log3=1,1,2``: the terms of node 3's commands.

        Entry 1 of each log is the configuration. ``term3=7`` gives node 3 a term above that of its last entry.
        """
        values = dict(option.split("=") for option in options)
        logs = {int(name[3:]): _ids(values.pop(name)) for name in list(values) if name.startswith("log")}
        terms = {int(name[4:]): int(values.pop(name)) for name in list(values) if name.startswith("term")}
        settings: dict[str, Any] = {name: int(value) for name, value in values.items()}
        self._cluster = CoreCluster(int(size), logs=logs or None, terms=terms, **settings)
        self._cluster.on_step = self._record

    def campaign(self, node: str) -> None:
        self._node(node).input("campaign")

    def elect(self, node: str) -> None:
        """Wait for an election timeout, and let a node campaign and win. Its appends are not delivered yet."""
        self._cluster.elect(int(node), settle=False)

    def propose(self, node: str, *commands: str) -> None:
        self._node(node).propose(*[command.encode() for command in commands])

    def read(self, node: str) -> None:
        self._node(node).input("read", "read")

    def add_learner(self, node: str, learner: str) -> None:
        self._cluster.add_blank(int(learner))
        self._node(node).change("change", raft.AddLearner(member(int(learner))))

    def change_voters(self, node: str, voters: str) -> None:
        self._node(node).change("change", raft.ChangeVoters(frozenset(_ids(voters))))

    def transfer(self, node: str, target: str) -> None:
        self._node(node).input("transfer", "transfer", int(target))

    def snapshot(self, node: str) -> None:
        self._node(node).snapshot()

    def leader_down(self, node: str) -> None:
        """Give a node the evidence that its leader's process has ended."""
        self._node(node).input("leader_down", self._node(node).core.leader_contact)

    def crash(self, node: str) -> None:
        """Stop a node. It loses the writes that are not durable, and its messages that are still in flight."""
        self._cluster.drop(*[each for each in self._cluster.wire if each.source == int(node)])
        self._node(node).crash()

    def start(self, node: str) -> None:
        self._node(node).start()

    def partition(self, *groups: str) -> None:
        """Lose all messages except those within a group, such as ``1,2``."""
        self._cluster.cut(*map(_ids, groups))

    def heal(self) -> None:
        self._cluster.heal()

    def deliver(self, source: str, target: str) -> None:
        """Deliver the messages that are in flight from one node to another."""
        self._cluster.deliver(*self._cluster.sent(object, int(source), int(target)))

    def sync(self, node: str) -> None:
        """Complete a node's reads and writes."""
        while self._node(node).log_reads:
            self._node(node).read()
        self._node(node).sync()

    def settle(self) -> None:
        """Complete writes and deliver messages until there are none."""
        self._cluster.settle()

    def advance(self, seconds: str) -> None:
        """Let time pass, and settle after each timer."""
        self._cluster.advance(float(seconds))

    def show(self) -> None:
        """Show each node's role, term and commit index, and the terms of its entries."""
        for node in self._cluster.nodes.values():
            core = node.core
            terms = " ".join(str(core.term_at(index)) for index in range(core.purged.index + 1, core.last.index + 1))
            log = f"{f'snapshot {core.purged}, ' if core.purged.index else ''}log [{terms}]"
            role = core.role.value if node.up else "down"
            self.output.append(f"{node.id}: {role}, term {core.term}, commit {core.commit_index}, {log}")

    def _node(self, node: str) -> Node:
        return self._cluster[int(node)]

    def _record(self, node: Node, method: str, arguments: tuple[Any, ...], effects: raft.Effects) -> None:
        described = list(_describe_effects(effects))
        if described or method != "tick":
            self.output.append(f"{node.id}: {_describe_input(method, arguments)}")
            self.output += [f"     {each}" for each in described]


def _describe_input(method: str, arguments: tuple[Any, ...]) -> str:
    """Describe an input briefly: a message has been shown in full where it was sent."""
    match method, arguments:
        case ("request", (_, peer, message)) | ("response", (peer, _, message)):
            return f"receives {type(message).__name__} from {peer}"
        case "send_failed", (peer, message):
            return f"gets no reply to {type(message).__name__} from {peer}"
        case "persisted", (seq, _):
            return f"write {seq} is durable"
        case _:
            return method


def _describe_effects(effects: raft.Effects) -> Iterator[str]:
    for field in dataclasses.fields(effects):
        value = getattr(effects, field.name)
        if value != field.default:
            for effect in value if type(value) is tuple else [value]:
                yield _describe_effect(field.name, effect)


def _describe_effect(name: str, effect: object) -> str:
    match effect:
        case raft.Send(peer, message):
            return f"send to {peer}: {_describe(message)}"
        case raft.SendReply(_, reply):
            return f"reply: {_describe(reply)}"
        case raft.Persist(seq, _, write):
            return f"start write {seq}: {_fields(write)}"
        case raft.StateChange(role, term, leader_id, membership):
            return f"now {role.value} in term {term}, leader {leader_id or 'unknown'}, {_describe(membership)}"
        case _:
            return f"{name}: {_describe(effect)}"


def _describe(value: Any) -> str:
    match value:
        case raft.Entry():
            return f"{value.id} {raft.EntryKind(value.kind).name.lower()}"
        case raft.HardState():
            return f"(term {value.term}, vote {value.voted_for}, commit {value.commit})"
        case raft.Membership():
            learners = value.members.keys() - value.all_voters
            groups = {"voters": value.voters, "outgoing": value.outgoing, "learners": learners}
            return ", ".join(f"{name} {sorted(ids)}" for name, ids in groups.items() if ids)
        case Exception():
            return type(value).__name__
    if type(value) is tuple:
        return f"[{', '.join(map(_describe, value))}]"
    if isinstance(value, raft.Message) or dataclasses.is_dataclass(value):
        return f"{type(value).__name__} {_fields(value)}"
    return str(value)


def _fields(value: Any) -> str:
    fields = structs.fields(value) if isinstance(value, raft.Message) else dataclasses.fields(value)
    # The context of a read is random, and the schema is that of an application, which these nodes do not have.
    shown = [each for each in fields if each.name not in ("context", "schema_id")]
    values = {each.name: getattr(value, each.name) for each in shown if getattr(value, each.name) != each.default}
    return " ".join(f"{name}={_describe(each)}" for name, each in values.items())
