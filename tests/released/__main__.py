"""Writes the test data of this version: ``python -m tests.released``. Run it once for each version."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from twisted.internet.task import react

from tests.kits.recordings.recorder import new_release, write_case, write_members, write_requests
from tests.kits.recordings.requests import ADMINISTRATION
from zlayer_consensus.network._endpoints import ENDPOINTS

from ._cases import PLAIN, RELEASES

_NOT_FOR_STATE_MACHINES = {"abandon", "outcomes", "query"}
"""The RPCs that members only call for a processor that runs commands at the leader."""


async def main(reactor: Any) -> None:
    """Write the data, unless this version has some."""
    with new_release(RELEASES) as out, TemporaryDirectory() as work:
        relays = await write_case(reactor, "plain", PLAIN, out, Path(work))
        await write_requests(reactor, "plain", PLAIN, ADMINISTRATION, out)
        write_members(relays, ENDPOINTS.keys() - _NOT_FOR_STATE_MACHINES, out)


if __name__ == "__main__":
    react(main)
