"""Checks decoded messages and file headers against the types that declare them.

The annotations of a class are its schema. msgspec checks the types, and the bounds that are given with ``Meta``. A
:class:`Rule` adds a condition that ``Meta`` cannot express.

This is on the path of every message, and never repeats a value in an error. Input that people write goes through
``checked`` instead, which is slower and explains more.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache
from typing import Annotated, Any, NamedTuple, TypeVar, get_args, get_origin, get_type_hints

import msgspec
from msgspec import Meta

T = TypeVar("T")

_MAX_ERROR = 200


class Rule(NamedTuple):
    """A condition for a value, to be used in ``Annotated``.

    :param holds: returns whether a value is valid. It is called only after msgspec has checked the value's type.
    :param form: describes a valid value, in words that follow "must be".
    """

    holds: Callable[[Any], bool]
    form: str

    def __repr__(self) -> str:
        return f"Rule({self.form!r})"


class Since(NamedTuple):
    """Marks a message's field that a later version of the protocol has added: ``Annotated[U64, Since(2)]``.

    The field is not sent in earlier versions, and a message that arrives in one has the default.
    """

    version: int


def matching(pattern: str) -> Meta:
    """Return the constraint that a whole text matches a regular expression.

    Unlike the error of a ``Literal``, its error does not quote the text, which may come from a hostile peer.
    """
    return Meta(pattern=rf"\A(?:{pattern})\Z")


def printable(limit: int) -> Rule:
    """Return the rule for text that may be logged. With control characters, a peer could write lines of its own."""
    return Rule(lambda text: len(text) <= limit and text.isprintable(), f"at most {limit} printable characters")


def size_or_empty(size: int) -> Rule:
    """Return the rule for an id of ``size`` bytes that may be missing."""
    return Rule(lambda data: len(data) in (0, size), f"{size} bytes, or none")


U64 = Annotated[int, Meta(ge=0)]
"""An integer from 0 to 2^64-1. CBOR needs a tag for a larger one, and the decoder refuses tags."""
Sha256 = Annotated[bytes, Meta(min_length=32, max_length=32)]


def validate(plain: object, kind: type[T], name: str = "") -> T:
    """Check a decoded CBOR value, and return it as a ``kind``. Nothing is coerced: text is not accepted as bytes.

    :param name: what to call the value in an error.
    :raises ValueError: if the value is invalid. The message is one printable line that begins with ``name`` and the
        path of the field.
    """
    try:
        value = msgspec.convert(plain, kind, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        reason, _, path = str(error).partition(" - at `$")
        raise _error(name + path.removesuffix("`"), reason[:1].lower() + reason[1:]) from None
    for path, rule in _rules(kind):  # type: ignore[arg-type]  # classes are hashable
        if not rule.holds(value):
            raise _error(name + path, f"must be {rule.form}")
    return value


def _error(path: str, reason: str) -> ValueError:
    # The text may quote an unknown key, of any length and with any characters.
    text = f"{path.removeprefix('.')}: {reason}" if path else reason
    text = text[:_MAX_ERROR]
    if not text.isprintable():
        text = repr(text)[1:-1]
    return ValueError(text)


@cache
def _rules(kind: Any) -> tuple[tuple[str, Rule], ...]:
    """Return all rules within a type, each with the path of its field, and changed to take the whole value."""
    return tuple(_find_rules(kind))


def _find_rules(kind: Any) -> Iterator[tuple[str, Rule]]:
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin is Annotated:
        yield from _rules(arguments[0])
        for note in arguments[1:]:
            if isinstance(note, Rule):
                yield "", note
    elif origin is tuple and arguments[-1] is ...:
        for path, rule in _rules(arguments[0]):
            yield f"[...]{path}", _for_items(rule)
    elif any(map(_rules, arguments)):
        raise TypeError(f"the rules within {kind} would not be checked")
    elif isinstance(kind, type):
        for field, hint in get_type_hints(kind, include_extras=True).items():
            for path, rule in _rules(hint):
                yield f".{field}{path}", _for_field(field, rule)


def _for_items(rule: Rule) -> Rule:
    return Rule(lambda items: all(map(rule.holds, items)), rule.form)


def _for_field(field: str, rule: Rule) -> Rule:
    return Rule(lambda value: rule.holds(getattr(value, field)), rule.form)
