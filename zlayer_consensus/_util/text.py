"""Text from outside: decodes what people have written, and makes it safe for a log or a terminal."""

from __future__ import annotations

from typing import Final

_MAX_LINE: Final = 2000
_MAX_TEXT: Final = 20_000


class NotUtf8(ValueError):
    """Data is not text. The message is a clause that follows the name of its source, and quotes none of the data."""


def decode_text(data: bytes) -> str:
    """Return text that a person has written. It is UTF-8, perhaps after a byte order mark.

    :raises NotUtf8: if it is not.
    """
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        mark_bytes = len(data) - len(error.object)  # the codec counts from the end of the mark
        raise NotUtf8(f"is not UTF-8 (byte {mark_bytes + error.start})") from None


def safe_text(text: str) -> str:
    """Return text without control characters, other than line breaks and tabs. What is too long loses its middle.

    The text of an exception may repeat all that a client has sent.
    """
    lines = _shortened("\n".join(_shortened(line, _MAX_LINE) for line in text.split("\n")), _MAX_TEXT)
    if lines.replace("\n", "").isprintable():
        return lines
    return "".join(each if each.isprintable() or each in "\n\t" else "?" for each in lines)


def _shortened(text: str, limit: int) -> str:
    return text if len(text) <= limit else f"{text[: limit // 2]}...{text[-limit // 2 :]}"
