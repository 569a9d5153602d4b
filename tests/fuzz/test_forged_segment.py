"""A sealed segment has valid checksums, and claims entries whose positions it does not list."""

import base64
import zlib

import pytest

from tests.kits.storage.log_store import SILENT, SMALL, content, result, segments, store
from zlayer_consensus.errors import StorageCorrupt

from ._logs import _disk, _sealed

FOUND = (
    "eNrtmUtoE1EUhmfs1Zr4aGqjpprJo03SpkmaTJJJUmajKIFCdCEupIu4EPFRBRHqQsGKqyIu3BQsPsBFfKxEENRu6qKL+EJKN1oK4kZw6VJFMZ"
    "eckc5xcpnNwc09kP+Sy53wLf4f/rlRJ2qH9lYP13RVUZUT9eceBY0K65vTS5eXvPdfjR856Js/cGVqnXVgT3u5+HL5ycxKbVJJ258LKnLkyJEj"
    "R44cOXLkyJEjR46c/z0TtfPH+Lv6mdYLPWutGuxHrAM+OHe3rn2bb76fOtt3fO3z/B6APzeLPhq6P1jP2qvWgUPVM/kxk1hCCGoDQIU6QxVyJr"
    "GEEVQ3QIUFULpJLBEEtZEhWzhA5U1iaci4kuc/Cvsx64C/vSya0/sr9ccz11dWr7rJfxQZyAMGigoMVDCJZQBBeQFqQABVNIllEEFtAqhBAZRh"
    "EksMQW1myBYOUCWTWGT+6fMfh/1h60CgvcwuhL6Ps9dvn97oDbjJfxwZaAsYKC4wUNkklgSC2gpQCQFUxSSWIQTVA1BDAijeZ0hlGEH5GLLFv1"
    "BF3mdIReafPv9J2E9bB+APvOyd5dXYp/TRR6fYTzf5TyID9YKBkgID8e5JKiMIahtAjQigePcklRSC6gOolACK9xlSSSMoP0O2cIDifYZUZP7p"
    "85+B/ZxivwioLt6+8GPa2+y/ea3pJv8ZZKDtYKCMwEC8e5LKKILaAVCjAijePUkli6B2AlRWAMX7DKnkEFSAIVs4QPE+Qyoy//T512G/qNgvAv"
    "adM+Ye+i/90scmv7rJv44M1A8G0gUG4t2TVPIIahdA5TtDGbx7kkoBQe0GqIIAivcZUikiqCBDtnCA4n2GVGT+6fNvwH5FsV8EfPgY+hJ88C7h"
    "6XmRcJN/AxlIAwMZAgPx7kkqJQQVAqiSAIp3T1IpI6gwQJUFULzPkEoFQUUYsoUDFO8zpCLzT5P/rtZ6Er6P4fzDG9+t6r1Uo/vZb/3z3MLa57"
    "vs1wR/Vw39jooNg/Y0689Gn/1560zjD5lrqSA="
)
"""An input of the target ``log``: the number of a segment, and its bytes."""


def test_read_reports_damage():
    data = zlib.decompress(base64.b64decode(FOUND))
    disk = _disk().crash("all")
    paths = segments(disk)
    disk.corrupt(paths[data[0] % len(paths)], 0, _sealed(data[1:].ljust(SMALL, b"\0")))
    log = store(disk)
    log.log = SILENT
    with pytest.raises(StorageCorrupt, match="entry 29 is missing"):
        content(log, result(log.open()))
    result(log.close())
