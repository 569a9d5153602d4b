"""The option ``--migration-timeout``, which ``zconsensus check`` and ``twistd zconsensus --check`` share."""

from __future__ import annotations

from typing import Final

MIGRATION_SECONDS: Final = 300.0
"""The default."""
_MOST_SECONDS: Final = 86_400


def seconds_from(text: str | float) -> float:
    """Return the value of the option.

    :raises ValueError: if it is not valid.
    """
    seconds = float(text)
    if not 0 < seconds <= _MOST_SECONDS:
        raise ValueError(f"a timeout must be a number of seconds above 0 and up to {_MOST_SECONDS}, not {text}")
    return seconds
