"""The leader's own copy of the fields, on which it evaluates commands."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from math import inf
from typing import Any

from ...._encoding import cbor
from .._definition import Definition
from .._draft import Method
from .._entry import MAX_ENTRY_BYTES
from .._records import DROPPED
from .._running import StoredCalls
from ._changes import merged, replacement
from ._migration import MigrationFailed, migrate
from ._shapes import Fit
from ._store import SHAPE, Change, Store, decode_changes, encode_changes
from ._view import Access, View


def additions(access: Access, store: Store, instance: object) -> Iterator[Change]:
    """Yield the changes that record what a class adds to the store. New fields get their values from an instance."""
    for name, shape in access.fit.shapes.items():
        if (encoded := cbor.dumps(shape)) != store.shapes.get(name):
            yield [SHAPE, name, encoded]
        if name not in store.fields:
            yield from replacement(name, None, access.codecs[name].encode_whole(getattr(instance, name)))


class FieldsWorkspace:
    """See :class:`~.._draft.Workspace`.

    :param store: a copy, which the workspace changes.
    :param is_new: whether no release has led yet.
    """

    is_batch_over = False
    failure = None

    def __init__(self, definition: Definition, store: Store, fit: Fit, is_new: bool) -> None:
        self._definition = definition
        self._store = store
        self._access = Access(definition.cls, fit)
        self._is_new = is_new
        self._batch: dict[bytes, list[Change]] = {}
        """The changes of the present batch, by their encoding."""

    def run(self, method: Method, calls: StoredCalls, accept: Callable[[bytes], object]) -> None:
        """See :meth:`Workspace.run`."""
        changes, encoded = self._access.run(self._store, partial(self._evaluate, method, MAX_ENTRY_BYTES))
        accept(encoded)
        self._store.apply(changes)
        self._batch[encoded] = changes

    def join(self, changes: list[bytes]) -> bytes:
        """See :meth:`Workspace.join`."""
        return encode_changes(merged(change for each in changes for change in self._batch[each]))

    def watch(self, arguments: object) -> AbstractContextManager[Callable[[], bool]]:
        """See :meth:`Workspace.watch`."""
        return self._access.watch(arguments)

    def _evaluate(self, method: Method, max_bytes: float, view: View) -> tuple[list[Change], bytes]:
        method(view.instance, None)
        # Checking an item may call its constructor, which must have the same context of Decimal as the method.
        if self._access.has_constructors:
            return self._definition.call(None, partial(view.changes, max_bytes))
        return view.changes(max_bytes)

    def migrate(self, migrations: Mapping[str, Any], then: Method | None, calls: StoredCalls) -> bytes:
        """See :meth:`Workspace.migrate`."""
        cls = self._definition.cls
        store = self._store
        access = self._access
        is_migrating = migrations and not self._is_new
        if access.fit.misfit and not is_migrating:
            raise MigrationFailed(access.fit.misfit)
        if not is_migrating:
            calls.changed.update({DROPPED + path.encode(): b"" for path in access.fit.dropped})
        data = encode_changes(migrate(cls, store, migrations) if is_migrating else additions(access, store, cls()))
        if then is None:
            return data
        store.apply(decode_changes(data))
        if is_migrating:
            access = self._access = Access(cls, Fit(cls, store.shapes, [], has_led=False))
        return data + access.run(store, partial(self._evaluate, then, inf), only_once=True)[1]

    def end_batch(self) -> None:
        """See :meth:`Workspace.end_batch`."""
        self._batch = {}

    def progress(self) -> str:
        """See :meth:`Workspace.progress`."""
        return self._access.progress()

    def close(self) -> None:
        """See :meth:`Workspace.close`."""
        self._access.revoke()
