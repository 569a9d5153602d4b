"""The scenario of the key-value store, extended with append commands and tagged commands."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any

import attrs

from ...._seam import Action, Plan
from ....node import Application
from ....storage import ApplyContext
from ....testing.simulation import Propose, Read, Record, Scenario
from .. import (
    HISTORY_CHANGES,
    TYPES,
    Compare,
    Comparison,
    Delete,
    KeyValue,
    KeyValueMachine,
    Put,
    Range,
    RangeResult,
    Target,
    Txn,
    decode_result,
    encode,
)
from ._versioned import VersionedRegister

_APPEND = b"+"
_TAG = b"#"
_NEW = b"@"
"""Prefixes of the additional kinds of commands. Those of the store itself begin with a small number."""
_SHARE_OF_NEW = 0.3


def encode_append(key: bytes, suffix: bytes) -> bytes:
    """Return a command that appends to a value, so that the value reveals duplicated or reordered commands."""
    return _APPEND + bytes([len(key)]) + key + suffix


def encode_tagged(tag: bytes, command: bytes) -> bytes:
    """Return a command with the same effect as ``command``, made unique by a tag."""
    return _TAG + bytes([len(tag)]) + tag + command


def _command_version(command: bytes) -> int:
    """Return the version that a command needs. To simulate upgrades, a version 2 adds those with ``_NEW``."""
    return 2 if command[:1] == _NEW else 1


class AppendingStore(KeyValueMachine):
    """The real store, which also understands appending and tagged commands."""

    def apply(self, command: bytes, context: ApplyContext) -> list[Any]:
        """See :meth:`~zlayer_consensus.storage.IStateMachine.apply`."""
        return super().apply(plain_command(command, self._value), context)

    def _value(self, key: bytes) -> bytes:
        found = self.get(key)
        return b"" if found is None else found.value


def _untagged(command: bytes) -> bytes:
    command = command.removeprefix(_NEW)
    return command[2 + command[1] :] if command[:1] == _TAG else command


def _appended(command: bytes) -> tuple[bytes, bytes]:
    """Return the key and the suffix of an appending command."""
    end = 2 + command[1]
    return command[2:end], command[end:]


def plain_command(command: bytes, value: Callable[[bytes], bytes]) -> bytes:
    """Return the command of the real store that has the same effect.

    :param value: returns the current value of a key.
    """
    command = _untagged(command)
    if command[:1] != _APPEND:
        return command
    key, suffix = _appended(command)
    return encode(Put(key, value(key) + suffix))


def key_value_store() -> Scenario:
    """Return the scenario of the key-value store."""
    return StoreScenario()


def _application(history_changes: int, version: int) -> Application:
    machine = partial(AppendingStore, history_changes=history_changes)
    return Application(machine, name="kv", types=TYPES, version=version, command_version=_command_version)


class StoreScenario(Scenario):
    """The key-value store, with clients that build on earlier results and follow the settings of the run.

    :param history_changes: the length of the store's history.
    """

    def __init__(self, history_changes: int = HISTORY_CHANGES) -> None:
        super().__init__(
            _application(history_changes, 1),
            upgrade_to=_application(history_changes, 2),
            commands=_Clients(1, 0).next,
            read=lambda machine: (machine.revision, machine.digest()),
            model=VersionedRegister(),
        )

    def plan(self, seed: int) -> Plan:
        """Draw a plan, which has an upgrade only by chance: it is one fault among many."""
        return Plan.draw(seed)

    def actions(self, plan: Plan, version: Callable[[], int]) -> Callable[[Random, int], Action]:
        """See :meth:`Scenario.actions`."""
        clients = _Clients(plan.knobs.keys, plan.knobs.value_bytes)
        return clients.next_of_both if plan.upgrades else clients.next


class _Clients:
    """All clients. They share what they have seen of the store, and base their next actions on it."""

    def __init__(self, keys: int, value_bytes: int) -> None:
        self._least = value_bytes
        self._keys = [b"k%d" % number for number in range(keys)]
        self._known: dict[bytes, KeyValue | None] = {}
        self._count = 0
        self._large: float | None = None
        """The share of values that are larger than necessary; None until the first client draws it."""
        self._kinds: list[tuple[float, Callable[[Random, bytes, int], Action]]] = [
            (20, self._put),
            (22, self._get),
            (4, self._get_by_log),
            (18, self._append),
            (8, self._delete),
            (10, self._swap_value),
            (10, self._swap_revision),
            (3, self._put_several),
            (3, self._range),
            (2, self._invalid),
        ]
        self._weights = [weight for weight, _ in self._kinds]

    def next(self, random: Random, client: int) -> Action:
        """Return the next action of a client."""
        make = random.choices(self._kinds, self._weights)[0][1]
        return make(random, random.choice(self._keys), client)

    def next_of_both(self, random: Random, client: int) -> Action:
        """Return the next action of a client that also uses the commands of the next release."""
        action = self.next(random, client)
        if isinstance(action, Read) or random.random() > _SHARE_OF_NEW:
            return action
        return attrs.evolve(action, request=_NEW + action.request, name=f"new {action.name}")

    def _token(self, random: Random, client: int) -> bytes:
        """Return a value that no other command writes."""
        token = self._tag(client).ljust(self._least, b"-")
        if self._large is None:
            self._large = random.choice((0.02, 0.1, 0.6))
        return token.ljust(random.choice((30, 300, 3000)), b"-") if random.random() < self._large else token

    def _tag(self, client: int) -> bytes:
        self._count += 1
        return b"%d.%d " % (client, self._count)

    def _learn(self, key: bytes, found: KeyValue | None) -> None:
        known = self._known.get(key)
        if known is None or found is None or known.mod_revision < found.mod_revision:
            self._known[key] = found

    # One key

    def _put(self, random: Random, key: bytes, client: int) -> Action:
        value = self._token(random, client)
        return Propose(encode(Put(key, value)), "put", (Record("put", key, value),), _decoded)

    def _append(self, random: Random, key: bytes, client: int) -> Action:
        suffix = self._token(random, client)
        return Propose(encode_append(key, suffix), "append", (Record("append", key, suffix),), _decoded)

    def _delete(self, random: Random, key: bytes, client: int) -> Action:
        request = encode_tagged(self._tag(client), encode(Delete(key)))
        return Propose(request, "delete", (Record("delete", key),), _decoded, frees_space=True)

    def _get(self, random: Random, key: bytes, client: int) -> Action:
        return Read(
            lambda machine: machine.get(key),
            "get",
            (Record("get", key),),
            seen=lambda result: self._learn(key, result),
        )

    def _get_by_log(self, random: Random, key: bytes, client: int) -> Action:
        request = encode_tagged(self._tag(client), encode(Range(key)))
        return Propose(request, "get by log", (Record("get", key),), _decoded)

    def _swap_value(self, random: Random, key: bytes, client: int) -> Action:
        known = self._known.get(key)
        new = self._token(random, client)
        old = known.value if known is not None else b"nothing"
        condition = Compare(key, Target.VALUE, Comparison.EQUAL, old)
        return self._swap(key, condition, new, Record("cas", key, (old, new)))

    def _swap_revision(self, random: Random, key: bytes, client: int) -> Action:
        known = self._known.get(key)
        new = self._token(random, client)
        old = known.mod_revision if known is not None else 0
        condition = Compare(key, Target.MOD_REVISION, Comparison.EQUAL, old)
        return self._swap(key, condition, new, Record("cas_revision", key, (old, new)))

    def _swap(self, key: bytes, condition: Compare, new: bytes, record: Record) -> Action:
        request = encode(Txn((condition,), (Put(key, new),), (Range(key),)))

        def seen(result: Any) -> None:
            txn: Any = decode_result(result)
            if not txn.succeeded:
                found = txn.results[0].kvs
                self._learn(key, found[0] if found else None)

        return Propose(request, "cas", (record,), _decoded, seen)

    # Several keys

    def _put_several(self, random: Random, key: bytes, client: int) -> Action:
        chosen = sorted(random.sample(self._keys, random.randint(1, len(self._keys))))
        value = self._token(random, client)
        request = encode(Txn((), tuple(Put(each, value) for each in chosen)))
        records = tuple(Record("put", each, value) for each in chosen)
        # The model expects each revision to belong to a single key, so the revision is left out.
        return Propose(request, "put several", records, lambda _: [None] * len(records))

    def _range(self, random: Random, key: bytes, client: int) -> Action:
        keys = self._keys

        def results(result: RangeResult) -> Sequence[Any]:
            found = {kv.key: kv for kv in result.kvs}
            return [found.get(each) for each in keys]

        records = tuple(Record("get", each) for each in keys)
        return Read(lambda machine: machine.range(b"k", b"l"), "range", records, results)

    def _invalid(self, random: Random, key: bytes, client: int) -> Action:
        return Propose(b"\x00" + self._token(random, client), "invalid")


def _decoded(result: list[Any]) -> Sequence[Any]:
    return (decode_result(result),)
