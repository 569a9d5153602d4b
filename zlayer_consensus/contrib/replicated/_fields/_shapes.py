"""Compares the types that a class declares for its fields with those that the state has recorded.

A recorded shape has the default with which each attribute was first stored. Items leave out attributes that have this
default, whatever the class says later. So neither a new attribute nor another default changes a stored item.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from copy import deepcopy
from functools import cache
from typing import Any

from ...._encoding import cbor
from ...._encoding.shapes import Shape, type_text
from ...._encoding.typed import Form, Record, check_class_attributes, form_of, shape_of


@cache
def forms_of_fields(cls: type) -> dict[str, Form]:
    """Return the form of each field.

    :raises TypeError: if the type of a field cannot be converted, or has an attribute that would not be saved.
    """
    record = form_of(cls, tagged=False, conversions=None)
    assert isinstance(record, Record)
    check_class_attributes(record, has_versions=False)
    return {name: field.form for name, field in record.fields.items()}


def declared_shapes(cls: type) -> dict[str, Shape]:
    """Return the shape of each field, with the defaults that the class has now."""
    return {name: shape_of(form) for name, form in forms_of_fields(cls).items()}


def shape_of_fields(cls: type) -> dict[str, Shape]:
    """Return the types of the fields as plain data. Defaults are left out, since one may differ in each process."""
    shapes = declared_shapes(cls)
    for kind, *rest in (node for shape in shapes.values() for node in shape):
        for attribute in rest[0].values() if kind == "class" else ():
            attribute[1] = attribute[1] is not None
    return shapes


class Difference:
    """How the declared type of a field differs from the recorded one.

    Each list has clauses that start with the path of what differs.
    """

    def __init__(self, name: str, recorded: Shape, declared: Shape) -> None:
        self.added: list[str] = []
        """What only the class has, and needs no migration."""
        self.lacking: dict[str, str] = {}
        """What only the state has, and an older release can do without, by its path."""
        self.other: list[str] = []
        self.extended = deepcopy(recorded)
        """The recorded shape with what was added."""
        self._recorded = recorded
        self._declared = declared
        self._compared: set[tuple[int, int]] = set()
        self._copies: dict[int, int] = {}
        self._compare(0, 0, name)

    def _compare(self, old: int, new: int, path: str) -> None:
        if (old, new) in self._compared:
            return
        self._compared.add((old, new))
        kind, *before = self._recorded[old]
        new_kind, *after = self._declared[new]
        is_same = kind == new_kind and len(before) == len(after)
        if is_same and kind == "union":
            is_same = before[0] == after[0] and before[1].keys() == after[1].keys()
        elif is_same and kind == "custom":
            is_same = before == after

        if not is_same:
            types = f"from {type_text(self._recorded, old)} to {type_text(self._declared, new)}"
            self.other.append(f"{path} has changed its type {types}")
        elif kind == "class":
            self._compare_attributes(before[0], after[0], self.extended[old][1], path)
        elif kind in ("enum", "flag", "literal"):
            self._compare_members(before[0], after[0], self.extended[old][1], path)
        elif kind == "union":
            for tag, node in before[1].items():
                self._compare(node, after[1][tag], f"{path}.{tag}")
        elif kind != "custom":
            for node, other in zip(before, after, strict=True):
                self._compare(node, other, path if kind == "optional" else f"{path}[...]")

    def _compare_attributes(
        self, before: dict[str, Any], after: dict[str, Any], extended: dict[str, Any], path: str
    ) -> None:
        for name in sorted(before.keys() | after.keys()):
            if name not in after and before[name][1] is None:
                self.other.append(f"{path}.{name} was removed")
            elif name not in after:
                self.lacking[f"{path}.{name}"] = f"{path}.{name} was removed"
            elif name in before:
                self._compare(before[name][0], after[name][0], f"{path}.{name}")
            elif after[name][1] is None:
                self.other.append(f"{path}.{name} is new, and has no constant default")
            elif name in extended:
                self.other.append(f"{path}.{name} is new in several classes that are stored as one")
            else:
                self.added.append(f"{path}.{name} is new")
                extended[name] = [self._copy(after[name][0]), after[name][1]]

    def _compare_members(
        self, before: dict[str, bytes], after: dict[str, bytes], extended: dict[str, bytes], path: str
    ) -> None:
        dropped = {value: name for name, value in before.items() if name not in after}
        for name in sorted(before.keys() | after.keys()):
            if name not in after:
                self.lacking[f"{path}.{name}"] = f"{path} can no longer be {name}"
            elif extended.setdefault(name, after[name]) != after[name]:
                self.other.append(f"{path} has another value for {name}")
            elif name not in before and after[name] in dropped:  # stored items would change their meaning
                self.other.append(f"{path} has the value of {dropped[after[name]]} for {name}")
            elif name not in before:
                self.added.append(f"{path} can now be {name}")

    def _copy(self, new: int) -> int:
        """Append a declared node, and those to which it refers, to the extended shape; return its position."""
        if new not in self._copies:
            at = self._copies[new] = len(self.extended)
            self.extended.append([])
            kind, *rest = self._declared[new]
            if kind == "class":
                rest = [{name: [self._copy(node), default] for name, (node, default) in rest[0].items()}]
            elif kind == "union":
                rest = [rest[0], {tag: self._copy(node) for tag, node in rest[1].items()}]
            elif kind not in ("enum", "flag", "literal", "custom"):
                rest = list(map(self._copy, rest))
            self.extended[at] = [kind, *rest]
        return self._copies[new]


class Fit:
    """How a class relates to the stored fields.

    :param recorded: the encoded shapes in the state.
    :param lacked: the migrations that have run, and that the class does not have.
    :param has_led: whether a release with the same declarations has led before.
    :param known: the names of the fields that any release has had.
    :param unused: the fields, and the paths in them, that the release that leads lacks already. An addition cannot be
        one of them, renamed.
    """

    def __init__(
        self,
        cls: type,
        recorded: Mapping[str, bytes],
        lacked: list[str],
        has_led: bool,
        known: Container[str] = (),
        unused: Container[str] = (),
    ) -> None:
        declared = declared_shapes(cls)
        shapes = {name: cbor.loads(data) for name, data in recorded.items()}
        found = {name: Difference(name, shapes[name], shape) for name, shape in declared.items() if name in shapes}
        added = {name: found[name].added if name in found else [f"{name} is new"] for name in declared}
        lacking = [f"{name} was removed" for name in sorted(shapes) if name not in declared and name not in unused]
        lacking += [clause for each in found.values() for path, clause in each.lacking.items() if path not in unused]
        other = [clause for each in found.values() for clause in each.other]
        additions = [clause for clauses in added.values() for clause in clauses]
        # What a release from before a migration seems to add is what that migration has removed.
        is_older = bool(lacked) and has_led
        other += [f"{name} no longer exists" for name in declared if lacked and name in known and name not in shapes]
        may_add = not lacking and not other and not is_older

        self.dropped = [path for each in found.values() for path in each.lacking]
        """The paths of the stored attributes and members of enums that the class lacks."""
        self.misfit = ""
        """Why the class needs a migration, or an empty string."""
        if not is_older and (other or (lacking and additions)):
            hint = f" (it lacks {', '.join(lacked)}, which the cluster has run)" if lacked else ""
            self.misfit = f"its fields need a migration{hint}: {'; '.join(other + lacking + additions)}"
        self.shapes: dict[str, Shape] = {}
        """The fields that the class can use, with the shapes that are recorded once its release has led."""
        self.unusable: dict[str, str] = {}
        """For the other fields, the text of an error."""
        for name, shape in declared.items():
            clauses = (found[name].other if name in found else []) + ([] if may_add else added[name])
            if not clauses:
                self.shapes[name] = found[name].extended if name in found else shape
            elif lacked:
                self.unusable[name] = (
                    f"this release cannot use {cls.__name__}.{name}, since a migration that it lacks "
                    f"({', '.join(lacked)}) has changed or removed that field; deploy a release that has it"
                )
            else:
                self.unusable[name] = f"{cls.__name__}.{name} needs a migration: {'; '.join(clauses)}"
