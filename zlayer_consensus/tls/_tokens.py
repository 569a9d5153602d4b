"""Bearer tokens (RFC 6750), of clients and of members: their files, and the header that carries them."""

from __future__ import annotations

import re
from typing import Final

from .._util.text import NotUtf8, decode_text
from ..errors import ConfigError
from ._files import read_secret

_TOKEN: Final = re.compile(rb"[A-Za-z0-9._~+/-]{16,256}=*", re.ASCII)
_BEARER: Final = b"bearer "


def read_tokens(field: str, path: str) -> list[bytes]:
    """Return the tokens in a file, in the order of its lines: none, one, or two while one replaces the other.

    :param field: the setting that names the file, for errors.
    :raises ConfigError: if the file cannot be used. No error quotes its content.
    """
    try:
        text = decode_text(read_secret(field, path))
    except NotUtf8 as error:
        raise ConfigError(field, path, str(error)) from None

    tokens = text.encode().split()
    if len(tokens) > 2 or not all(map(_TOKEN.fullmatch, tokens)):
        rule = "must have one or two lines, each with a token of 16 to 256 letters, digits or -._~+/"
        raise ConfigError(field, path, rule)
    return list(dict.fromkeys(tokens))


def bearer_token(authorization: bytes) -> bytes:
    """Return the token in a value of the header ``Authorization``; empty if that has another scheme."""
    return authorization[len(_BEARER) :].strip() if authorization[: len(_BEARER)].lower() == _BEARER else b""
