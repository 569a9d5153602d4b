"""Files with certificates, keys and tokens, which may be replaced while the node runs."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Final, Generic, TypeVar

from .._util.text import NotUtf8, decode_text
from .._util.variables import names_variable, read_variable
from ..errors import ConfigError

_T = TypeVar("_T")

_LARGEST_FILE: Final = 1 << 20
_OTHERS_MAY_ACCESS: Final = 0o006
_HIDDEN: Final = "..."


def read_file(field: str, path: str) -> bytes:
    """Return the content of a file.

    :param field: the setting that names the file, for errors.
    :raises ConfigError: if the file cannot be read. No error quotes the content.
    """
    return _read(field, path)[0]


def read_secret(field: str, path: str) -> bytes:
    """Return the content of a file that only the node and its operators may read.

    :raises ConfigError: also if every user of the machine has access to the file.
    """
    data, mode = _read(field, path)
    if mode & _OTHERS_MAY_ACCESS:
        raise ConfigError(field, path, "is accessible to every user of this machine; run chmod o= on it")
    return data


def not_pem(field: str, path: str, data: bytes, rule: str) -> ConfigError:
    """Return the error for a file that is not the PEM that it should be. If it is not even text, the error says so."""
    try:
        decode_text(data)
    except NotUtf8 as error:
        rule = f"{rule}; it {error}"
    return ConfigError(field, path, rule)


def check_path(field: str, path: str) -> None:
    """Refuse the content of a file in place of its path, before another error quotes it.

    :raises ConfigError: if so.
    """
    if "-----BEGIN" in path:
        raise ConfigError(
            field, _HIDDEN, "must be the path of a file, or env:NAME if the variable NAME has its content"
        )


def _read(field: str, path: str) -> tuple[bytes, int]:
    check_path(field, path)
    shown = _HIDDEN if field == "key" else path  # what names nothing may be the key itself, in any encoding
    if names_variable(path):
        if (content := read_variable(path)) is None:
            shown = _HIDDEN if "token" in field else shown  # the token itself may be in the place of the name
            raise ConfigError(field, shown, "names an environment variable that is not set")
        return content, 0o600
    try:
        with open(path, "rb") as file:
            data = file.read(_LARGEST_FILE + 1)
            mode = os.fstat(file.fileno()).st_mode
    except OSError as error:
        raise ConfigError(field, shown, f"cannot be read: {error.strerror or error}") from None
    if len(data) > _LARGEST_FILE:
        raise ConfigError(field, path, "is larger than 1 MiB")
    return data, mode


def stamp_of(path: str) -> object:
    """Return a value that changes whenever the file or its permissions do."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_mode, found.st_size, found.st_mtime_ns, found.st_ctime_ns


class WatchedFiles(Generic[_T]):
    """The last usable content of a set of files.

    :param paths: the files; empty ones are ignored.
    :param load: reads them, and raises ``ConfigError`` if they cannot be used. The constructor propagates that error.
    """

    def __init__(self, paths: Iterable[str], load: Callable[[], _T]) -> None:
        self._paths = [path for path in paths if path]
        self._load = load
        self._stamps = self._stamps_now()  # before the files are read, so that no change is missed
        self._failed = False
        self.problem = ""
        """Why the present files are not in use; empty if they are."""
        self.content = load()

    def refresh(self, check: Callable[[_T], object] = lambda _content: None) -> bool:
        """Read the files if they have changed, or could not be used the last time; return whether that succeeded.

        :param check: raises ``ConfigError`` if new content must not replace the present one.
        """
        stamps = self._stamps_now()
        if stamps == self._stamps and not self._failed:
            return False
        try:
            content = self._load()
            check(content)
        except Exception as error:  # the libraries raise many kinds of errors for bad content; none may stop reloading
            # Files are replaced one after the other, so only the second failure in a row is a problem.
            if self._failed:
                unforeseen = f"{', '.join(self._paths)} cannot be used: {type(error).__name__}: {error}"
                self.problem = str(error) if isinstance(error, ConfigError) else unforeseen
            self._failed = True
            return False
        self.content = content
        self._stamps = stamps
        self._failed = False
        self.problem = ""
        return True

    def _stamps_now(self) -> object:
        return [stamp_of(path) for path in self._paths]
