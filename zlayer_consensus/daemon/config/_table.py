"""Reads the keys of one TOML table, and checks their types."""

from __future__ import annotations

import difflib
import os
from collections.abc import Mapping
from typing import Any, NoReturn

from ._model import MISSING, ConfigFileError, Sources

_SECRET_FILES = ("token", "key")
"""Keys that name a file with a secret. Errors show their value only if it is an existing path, since it might be the
secret itself."""


class Table:
    """One table of the document. It returns validated values, and finds keys that are unknown."""

    def __init__(self, sources: Sources, name: str, values: Mapping[str, Any]) -> None:
        self.sources = sources
        self.name = name
        self._values = values
        self._known: list[str] = []

    def refuse(self, key: str, value: object, rule: str) -> NoReturn:
        """Raise the error for one key of this table."""
        raise self.error(key, value, rule)

    def error(self, key: str, value: object, rule: str) -> ConfigFileError:
        """Return the error for one key of this table."""
        if key in _SECRET_FILES and not (isinstance(value, str) and os.path.exists(self.path(value))):
            value = MISSING
        whole = f"{self.name}.{key}" if self.name else key
        return ConfigFileError(self.sources.of(whole), whole, value, rule)

    def missing(self, key: str, rule: str) -> NoReturn:
        """Raise the error for a missing key."""
        self.refuse(key, MISSING, rule)

    def get(self, key: str) -> Any:
        """Return a value without validation, or ``MISSING``."""
        self._known.append(key)
        return self._values.get(key, MISSING)

    def table(self, key: str) -> Table:
        """Return a table, which is empty if it is missing."""
        value = self.get(key)
        if value is MISSING:
            value = {}
        name = f"{self.name}.{key}" if self.name else key
        if not isinstance(value, dict):
            self.refuse(key, MISSING, f"must be a table, [{name}]")  # the value may be a secret
        return Table(self.sources, name, value)

    def keys(self) -> list[str]:
        """Return the keys that the file has in this table."""
        return list(self._values)

    def path(self, value: str) -> str:
        """Return the absolute form of a path that may be relative to the file."""
        base = os.path.dirname(os.path.abspath(self.sources.path))
        return os.path.normpath(os.path.join(base, os.path.expanduser(value)))

    def text(self, key: str, default: str | None = None, *, missing: str = "") -> str:
        """Return a non-empty string."""
        value = self.get(key)
        if value is MISSING:
            if default is None:
                self.missing(key, f"is missing; it must be {missing}")
            return default
        if not isinstance(value, str):
            self.refuse(key, value, "must be text, in quotes")
        rule = text_rule(value)
        if rule is not None:
            self.refuse(key, value, rule)
        return value

    def integer(self, key: str, low: int, high: int, default: int) -> int:
        """Return an integer within bounds."""
        value = self.get(key)
        if value is MISSING:
            return default
        if not isinstance(value, int) or isinstance(value, bool):
            self.refuse(key, value, "must be an integer")
        if not low <= value <= high:
            self.refuse(key, value, f"must be between {low} and {high}")
        return value

    def flag(self, key: str) -> bool:
        """Return a boolean; False if it is missing."""
        value = self.get(key)
        if value is MISSING:
            return False
        if not isinstance(value, bool):
            self.refuse(key, value, "must be true or false")
        return value

    def finish(self) -> None:
        """Refuse the first unknown key: one that was never read."""
        for key, value in self._values.items():
            if key not in self._known:
                close = difflib.get_close_matches(key, self._known, 1)
                hint = f'did you mean "{close[0]}"?' if close else "known are " + ", ".join(self._known)
                kind = "table" if isinstance(value, dict) and not self.name else "key"
                self.refuse(key, MISSING, f"unknown {kind}; {hint}")  # the value may be a secret


def text_rule(value: str) -> str | None:
    """Return the rule that a human-readable text breaks, or None if it is valid."""
    if not value or any(ord(each) < 32 or ord(each) == 127 or 0xD800 <= ord(each) < 0xE000 for each in value):
        return "must not be empty or have control characters"
    return None
