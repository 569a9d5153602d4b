"""The binary format of a snapshot: the manifest, and the parts with their chunks.

Parts are sent between nodes as they are on disk, so this is also a wire format. A part is a sequence of frames, one per
chunk of the state machine. A frame consists of the chunk's length (u32), a CRC-32 over the length's bytes and the chunk
(u32), both little-endian, and the chunk. No frame extends over two parts.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from typing import Annotated, Any

from msgspec import Meta, Struct, structs

from ..._encoding import cbor
from ..._encoding.validation import Sha256, validate
from ...raft import MAX_INDEX, MAX_TERM, Index, LogId, Membership, SnapshotPoint, Term
from .._interfaces import Manifest

PART_BYTES = 16 << 20
"""Maximum size of a part."""
_HEADER = struct.Struct("<II")
_LENGTH = struct.Struct("<I")
MAX_CHUNK_BYTES = PART_BYTES - _HEADER.size
"""Maximum size of a chunk of a state machine."""
MAX_PARTS = 1 << 13
"""Maximum number of parts in a snapshot. A node decodes the list of all parts in one step."""
_MAX_ITEMS = 1 << 16
"""Maximum number of values in a manifest, most of which belong to the parts and the configuration."""
MAX_MANIFEST_FILE = 16 << 20
"""Maximum size of a manifest file."""

_FORMAT = 1
_MAGIC = b"zsnapman"
_SEAL = struct.Struct("<8sII32s")


def check_chunk(chunk: bytes) -> None:
    """Check that a chunk is bytes, and not too large.

    :raises TypeError: if it is not bytes.
    :raises ValueError: if it is too large.
    """
    if not isinstance(chunk, bytes):
        raise TypeError(f"a chunk of a snapshot must be bytes, not {type(chunk).__name__}")
    if len(chunk) > MAX_CHUNK_BYTES:
        raise ValueError(f"a chunk has {len(chunk)} bytes; the maximum is {MAX_CHUNK_BYTES}")


def frame(chunk: bytes) -> bytes:
    """Return a chunk with its header."""
    return _HEADER.pack(len(chunk), _crc(len(chunk), chunk)) + chunk


def _crc(length: int, chunk: bytes) -> int:
    return zlib.crc32(chunk, zlib.crc32(_LENGTH.pack(length)))


class FrameReader:
    """Decodes a part into chunks, from input blocks of any size.

    :param size: the part's size.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._buffer = bytearray()
        self.offset = 0
        """The offset of the next frame in the part."""

    def feed(self, data: bytes) -> list[bytes]:
        """Process the next bytes of the part, and return the chunks that they complete.

        :raises ValueError: if a frame is damaged. It begins at ``offset``.
        """
        self._buffer += data
        chunks = []
        at = 0
        while len(self._buffer) - at >= _HEADER.size:
            length, crc = _HEADER.unpack_from(self._buffer, at)
            end = at + _HEADER.size + length
            if self.offset + _HEADER.size + length > self._size:
                raise ValueError("a chunk extends past the end of the part")
            if end > len(self._buffer):
                break

            chunk = bytes(memoryview(self._buffer)[at + _HEADER.size : end])
            if _crc(length, chunk) != crc:
                raise ValueError("a chunk's checksum does not match")
            chunks.append(chunk)
            self.offset += end - at
            at = end

        del self._buffer[:at]
        return chunks

    def finish(self) -> None:
        """Check that the part is complete.

        :raises ValueError: if the part ends within a frame, which begins at ``offset``.
        """
        if self._buffer or self.offset != self._size:
            raise ValueError("the part ends within a chunk")


def check_point(point: SnapshotPoint) -> None:
    """Check that a snapshot can have this position.

    :raises ValueError: if it is outside the log.
    """
    if not (0 < point.last.index <= MAX_INDEX and 0 <= point.last.term <= MAX_TERM):
        raise ValueError(f"a snapshot cannot have the position {point.last}")


_Time = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
_Part = tuple[Annotated[int, Meta(ge=_HEADER.size, le=PART_BYTES)], Sha256]


class _AnyManifest(Struct):
    """The key that a manifest has in every format."""

    format: int


class _PlainManifest(_AnyManifest, forbid_unknown_fields=True):
    term: Term
    index: Index
    membership: dict[str, Any]
    time_ms: _Time
    elapsed_ms: _Time
    parts: Annotated[tuple[_Part, ...], Meta(max_length=MAX_PARTS)]
    installed: bool


def encode_manifest(manifest: Manifest) -> bytes:
    """Encode a manifest for the wire. Equal manifests give the same bytes."""
    point = manifest.point
    plain = _PlainManifest(
        _FORMAT,
        *point.last,
        point.membership.to_plain(),
        point.time_ms,
        point.elapsed_ms,
        manifest.parts,
        manifest.installed,
    )
    return cbor.dumps(structs.asdict(plain))


def decode_manifest(data: bytes) -> Manifest:
    """Decode the bytes that :func:`encode_manifest` returned.

    :raises ValueError: if anything in it is unknown, missing, of the wrong type or out of range, or if it is not in
        its canonical form.
    """
    plain = cbor.loads(data, max_items=_MAX_ITEMS)
    version = validate(plain, _AnyManifest, "manifest").format
    if version != _FORMAT:
        raise ValueError(f"manifest format {version} is not supported (supported: {_FORMAT})")

    found = validate(plain, _PlainManifest, "manifest")
    membership = Membership.from_plain(found.membership)
    point = SnapshotPoint(LogId(found.term, found.index), membership, found.time_ms, found.elapsed_ms)
    check_point(point)

    manifest = Manifest(point, found.parts, found.installed)
    if encode_manifest(manifest) != data:
        raise ValueError("the manifest is not in its canonical form")
    return manifest


class ManifestDamage(ValueError):
    """A manifest file is damaged at ``offset``."""

    def __init__(self, offset: int, reason: str) -> None:
        super().__init__(reason)
        self.offset = offset


def seal_manifest(manifest: Manifest) -> bytes:
    """Return the contents of a manifest file: magic, format, length, a SHA-256 digest of the rest, encoded manifest."""
    body = encode_manifest(manifest)
    return _SEAL.pack(_MAGIC, _FORMAT, len(body), _seal_digest(_FORMAT, body)) + body


def _seal_digest(version: int, body: bytes) -> bytes:
    return hashlib.sha256(_MAGIC + struct.pack("<II", version, len(body)) + body).digest()


def unseal_manifest(data: bytes) -> Manifest:
    """Read a manifest file.

    :raises ManifestDamage: if the file is damaged, or has an unsupported format.
    """
    if len(data) < _SEAL.size:
        raise ManifestDamage(len(data), f"{len(data)} bytes are too few for a manifest")
    magic, version, length, digest = _SEAL.unpack_from(data)
    body = data[_SEAL.size :]

    if magic != _MAGIC:
        raise ManifestDamage(0, "it does not begin like a manifest")
    if len(body) != length:
        raise ManifestDamage(8, f"the manifest has {len(body)} bytes instead of {length}")
    if _seal_digest(version, body) != digest:
        raise ManifestDamage(_SEAL.size, "the manifest's checksum does not match")
    if version != _FORMAT:
        raise ManifestDamage(8, f"format {version} is not supported (supported: {_FORMAT})")

    try:
        return decode_manifest(body)
    except ValueError as error:
        raise ManifestDamage(_SEAL.size, str(error)) from error
