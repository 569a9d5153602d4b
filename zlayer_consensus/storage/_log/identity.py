"""The file that identifies a data directory's node. It is written last, so it proves that a log was created."""

from __future__ import annotations

import struct
from dataclasses import asdict, replace
from zlib import crc32

from ..._encoding.cbor import dumps, loads
from ..._encoding.validation import validate
from ...errors import ClusterTooOld, InvariantBroken, StorageCorrupt, WrongIdentity
from .._file_operations import replacing
from .._files import IFileSystem
from .._interfaces import Identity
from .segment import FORMAT_VERSION

IDENTITY_NAME = "identity"

_MAGIC = b"ZLIDENT1"
_HEAD = struct.Struct("<8sHHII")
_MAX_SIZE = 1 << 20


def written_before_0_1(what: str) -> ClusterTooOld:
    """Return the error for intact data in a format that only ``zconsensus convert`` reads."""
    return ClusterTooOld(
        f"a version before 0.1.0 has written {what}. Turn it into a new backup with zconsensus convert, and restore "
        "that"
    )


def adopted_identity(mine: Identity, wanted: Identity, used: bool, path: str) -> Identity:
    """Return the identity of a log after ``ILogStore.adopt``. Repeating an adoption changes nothing.

    :param used: whether anything was written to the log.
    :raises WrongIdentity, InvariantBroken: if the log cannot have that identity.
    """
    adopted = replace(wanted, incarnation=mine.incarnation)
    if adopted == mine:
        return mine
    if mine.cluster_id:
        raise WrongIdentity(path, "cluster", wanted.cluster_id.hex(), mine.cluster_id.hex())
    if len(wanted.cluster_id) != 16:
        raise InvariantBroken(f"a cluster id has 16 bytes, not {len(wanted.cluster_id)}")
    if used:
        raise InvariantBroken("only an unused log can join a cluster")
    return adopted


def write_identity(file_system: IFileSystem, directory: str, identity: Identity) -> None:
    """Write the file durably and atomically: after a crash, either the old or the new one exists."""
    body = dumps(asdict(identity))
    head = _HEAD.pack(_MAGIC, FORMAT_VERSION, 0, len(body), crc32(body, FORMAT_VERSION))
    with replacing(file_system, f"{directory}/{IDENTITY_NAME}") as file:
        file.write(0, head + body)


def read_identity(file_system: IFileSystem, directory: str) -> Identity | None:
    """Read the file; return None if it does not exist.

    :raises StorageCorrupt: if the file is damaged.
    :raises WrongIdentity: if the file has a later format.
    :raises ClusterTooOld: if it has an earlier one.
    """
    path = f"{directory}/{IDENTITY_NAME}"
    if not file_system.exists(path):
        return None
    data = file_system.read(path, 0, _MAX_SIZE)

    if len(data) < _HEAD.size:
        raise StorageCorrupt(path, 0, "the file is too short", 1)
    magic, version, reserved, length, check = _HEAD.unpack_from(data)
    body = data[_HEAD.size :]
    has_valid_head = magic == _MAGIC and reserved == 0 and length == len(body)
    if not has_valid_head or crc32(body, version) != check:
        raise StorageCorrupt(path, 0, "the checksum does not match", 1)
    if version > FORMAT_VERSION:
        raise WrongIdentity(path, "format version", str(FORMAT_VERSION), str(version))

    try:
        if version != FORMAT_VERSION:
            raise ValueError(f"there is no format {version}")
        plain = loads(body)
        identity = validate(plain, Identity)
        if {"repair", "former"} <= plain.keys():
            raise written_before_0_1(directory)
        # For a dataclass, msgspec accepts unknown keys, and missing ones that have a default.
        wrong = plain.keys() ^ asdict(identity).keys()
        if wrong:
            raise ValueError(f"missing or unknown keys: {sorted(wrong)}")
    except ValueError as error:
        raise StorageCorrupt(path, _HEAD.size, f"the content is not an identity: {error}", 1) from None
    return identity
