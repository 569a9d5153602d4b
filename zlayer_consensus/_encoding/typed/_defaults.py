"""Adds the fields that have their constant default to an encoded value.

The encoding leaves such fields out, which is right only if the reader has the same defaults. A node checks that for the
log, but a client may be of any release, and may even take a default from its environment.

This works on wire form. So it runs no code of the application, and suits a result that a session has kept.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Set
from typing import Any, NamedTuple

from ..plain import MAPPINGS, MARKERS, Problem, TooManyItems, open_container
from ._forms import Container, FixedTuple, Form, Optional, Record, Union, forms_in, wrong_type


class DefaultField(NamedTuple):
    """A field that the encoding leaves out if it has its default."""

    record: Record
    name: str


def default_fields(form: Form) -> list[DefaultField]:
    """Return the fields, in all classes of a type, that the encoding may leave out."""
    records = [each for each in forms_in(form) if isinstance(each, Record)]
    return [DefaultField(record, name) for record in records for name in record.left_out]


class DefaultsAdder:
    """Adds the defaults to one value.

    :param max_items: the work ends once more items than this have been added.
    :param skipped: the fields whose defaults stay out.
    """

    def __init__(self, max_items: float, skipped: Set[DefaultField]) -> None:
        self._items_left = max_items
        self._skipped = skipped

    def add(self, form: Form, wire: Any) -> Any:
        """Return wire form with the defaults. The argument is not changed.

        :raises Problem: if its classes and containers are not those of the form.
        :raises TooManyItems: if too many would have to be added.
        """
        if type(wire) is not dict and type(wire) is not list:
            return wire
        if isinstance(form, Record):
            return self._add_to_record(form, wire)
        if isinstance(form, Optional):
            return self.add(form.other, wire)
        if isinstance(form, Union):
            return self._add_to_member(form, wire)
        if isinstance(form, Container):
            return self._add_to_container(form, wire)
        if isinstance(form, FixedTuple):
            kind, items, _ = open_container(wire)
            form.check(kind, items)
            return {MARKERS[tuple]: list(map(self.add, form.items, items))}
        return wire

    def _add_to_record(self, form: Record, wire: Any) -> Any:
        if type(wire) is not dict:
            raise wrong_type("a class", type(wire))

        complete = wire.copy()
        for name, default in form.left_out.items():
            if name not in wire and (form, name) not in self._skipped:
                complete[name] = default
                self._items_left -= 2
        if self._items_left < 0:
            raise TooManyItems

        # A default may be an instance of a class, and have defaults itself.
        for name, item in complete.items():
            if name not in form.fields:
                raise Problem("the class lacks a field")
            if type(item) is dict or type(item) is list:  # a call for each scalar would take most of the time
                complete[name] = self.add(form.fields[name].form, item)
        return complete

    def _add_to_member(self, form: Union, wire: Any) -> Any:
        if type(wire) is not dict or len(wire) != 1:
            raise Problem("expected a member of a union")

        [(tag, content)] = wire.items()
        if type(tag) is not str:  # the marker of a scalar, such as a date
            return wire
        return {tag: self.add(form.member(tag), content)}

    def _add_to_container(self, form: Container, wire: Any) -> Any:
        kind, items, maxlen = open_container(wire)
        if kind is not form.kind:
            raise wrong_type(form.kind.__name__, kind)

        if type(items) is dict:
            return {key: self.add(form.item, item) for key, item in items.items()}

        if kind in MAPPINGS:  # keys and values alternate
            added = [self.add(form.item if at % 2 else form.key, each) for at, each in enumerate(items)]
        else:
            added = [self.add(form.item, each) for each in items]

        if kind is list:
            return added
        if kind is deque:
            return {MARKERS[kind]: [maxlen, *added]}
        return {MARKERS[kind]: added}
