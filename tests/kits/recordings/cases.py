"""What is recorded of an application, and the form in which it is kept."""

from __future__ import annotations

import os
import tarfile
from base64 import b64encode
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

import zlayer_consensus as zc
from zlayer_consensus import blocking
from zlayer_consensus.client import ApplicationClient

TIMEOUT = 60.0
EXACT_TIME = "ZCONSENSUS.mtime_ns"
"""The header with a file's time of change, which ``tarfile`` rounds. A node distrusts kept files with another time."""


@dataclass(frozen=True)
class Case:
    """An application, and its commands.

    :param reference: what ``--application`` takes for it.
    :param in_snapshot, in_log: the commands before and after the snapshot of the data directory.
    :param contents: the state after them, in the data directory and in the backup.
    :param batch: the commands of the recorded batches, which came after that. The client sends the first one by
        itself, so it may be applied before or after the others. It fails, and so its position does not matter.
    :param query: returns the contents.
    """

    application: zc.Application[Any, Any, Any]
    reference: str
    in_snapshot: list[Any]
    in_log: list[Any]
    contents: Any
    batch: list[Any]
    query: Any = None

    def connect(self, reactor: Any, address: str) -> Any:
        """Return a Twisted client of one node, for :meth:`send` and :meth:`read`."""
        return ApplicationClient(reactor, self.application, [address], discover=False, timeout=TIMEOUT)

    def send(self, client: Any, command: Any) -> Any:
        return client.propose(command)

    def read(self, client: Any) -> Any:
        return client.query(self.query)

    def for_node(self, command: Any) -> Any:
        """Return a command as a node's ``propose`` takes it."""
        return command

    def contents_at(self, address: str) -> Any:
        """Wait for a node, and return its contents."""
        with blocking.ApplicationClient(self.application, [address], discover=False, timeout=TIMEOUT) as client:
            return client.query(self.query)

    def write_at(self, address: str) -> None:
        """Change the contents at a node."""
        with blocking.ApplicationClient(self.application, [address], discover=False, timeout=TIMEOUT) as client:
            client.propose(self.in_log[0])


def as_text(data: bytes) -> str:
    """Return bytes as they are stored in a recording."""
    return b64encode(data).decode()


def fields_of(message: Any) -> dict[str, Any]:
    """Return the fields of a decoded message or envelope by name, as JSON has them."""
    fields: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(message))
    return fields


def unpack(case: Path, root: Path, name: str = "data") -> Path:
    """Extract a data directory of a case below ``root``, and return its path."""
    with tarfile.open(case / f"{name}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # it is new in Python 3.11.4
        archive.extractall(root / case.name)
        for member in archive:
            if EXACT_TIME in member.pax_headers:  # recordings before 0.14 lack it
                changed = int(member.pax_headers[EXACT_TIME])
                os.utime(root / case.name / member.name, ns=(changed, changed))
    return root / case.name / "data"
