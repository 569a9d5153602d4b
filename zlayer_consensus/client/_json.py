"""Watches as etcd's JSON. In responses, a field that is zero or empty is missing."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import Any

from ..kv import Changes, Event, KeyValue, Watch

Json = Mapping[str, Any]


def watch_request_of(watch: Watch) -> dict[str, Any]:
    """Return the body of a watch's request."""
    filters = [name for name, wanted in (("NOPUT", watch.puts), ("NODELETE", watch.deletes)) if not wanted]
    options = {name: getattr(watch, name) for name in ("start_revision", "prev_kv", "progress_seconds")}
    keys = {"key": watch.key or b"\0", "range_end": watch.range_end}  # etcd refuses an empty start
    fields = {name: b64encode(key).decode() for name, key in keys.items()} | options
    return {"create_request": {name: value for name, value in fields.items() if value} | {"filters": filters}}


def changes_of(message: Json) -> Changes:
    """Return the events or the progress in a message of a watch."""
    events = tuple(Event(_key_value(each["kv"]), _previous(each)) for each in message.get("events", ()))
    return Changes(int(message["header"]["revision"]), events, bool(message.get("fragment")))


def _previous(body: Json) -> KeyValue | None:
    return _key_value(body["prev_kv"]) if "prev_kv" in body else None


def _key_value(body: Json) -> KeyValue:
    numbers = (int(body.get(name, 0)) for name in ("create_revision", "mod_revision", "version", "lease"))
    return KeyValue(b64decode(body["key"]), b64decode(body.get("value", "")), *numbers)
