"""Makes text safe for a log or a terminal. The text of an exception may repeat all that a client has sent."""

from __future__ import annotations

from typing import Final

_MAX_LINE: Final = 2000
_MAX_TEXT: Final = 20_000


def safe_text(text: str) -> str:
    """Return text without control characters, other than line breaks and tabs. What is too long loses its middle."""
    lines = _shortened("\n".join(_shortened(line, _MAX_LINE) for line in text.split("\n")), _MAX_TEXT)
    if lines.replace("\n", "").isprintable():
        return lines
    return "".join(each if each.isprintable() or each in "\n\t" else "?" for each in lines)


def _shortened(text: str, limit: int) -> str:
    return text if len(text) <= limit else f"{text[: limit // 2]}...{text[-limit // 2 :]}"
