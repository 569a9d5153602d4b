"""A sealed segment has valid checksums, but other content than a node writes."""

import base64
import zlib

import pytest

from tests.kits.storage.log_store import SILENT, SMALL, content, result, segments, store
from zlayer_consensus.errors import StorageCorrupt

from ._logs import _disk, _sealed

WITHOUT_POSITIONS = (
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
UNKNOWN_KIND = (
    "eNrtmUtoE1EUhmfsaE19NLUBo2YmSZukTZOSTCaTB7NQUQqF6EJcSBdxIeKjCiJ0o6DiqgsXbrooouAiPlYiCGo3deHCJ1IKoqVQ3AguXYpYzS"
    "VnJDmdXLLoQYRzoP+lN/cOH+H/J2fuqBOVI/vHjlZMVVGVU9VnPgWVCuPbswtXFnruvR4/dtg/d+ja1AZ3wb7GcOnF4uPppcqkkm7dF1K4uLi4"
    "uLi4uLi4uLi4uLj+dU1ULp4Qz+rn6g/0Wn3UYT7iLvDDujtV/fvcqw9T5/tPNu8X5wBi3wz609H5wUatMeptOFRzNFd2iMVAUJsAymgPZWUdYg"
    "kjqG6ACkugTIdYIghqs4Zs4QGVc4ilxnElz38U5mPugkBjeOlcPViqPpq+sbR8vZP8R5GBfGCgqMRAlkMsAwiqB6AGJFB5h1gGEdQWgBr0Zvq4"
    "+lvU3lHLFvuJJIagtmrIFh7fVMEhFs4/ff7jMD/sLgg2hpl548e49ubdk5t9wU7yH0cG2gYGiksMVHSIJYGgtgNUQgJVcohlCEH1AtSQBEr0M6"
    "QyjKD8GrLFWqi86GdIhfNPn/8kzKfdBfACL3N7cTm2kj7+8Iz2s5P8J5GB+sBASYmBRO9JKiMIagdAjUigRO9JKikE1Q9QKQmU6GdIJY2gAhqy"
    "hQeU6GeapNAkGXS5nXC5jORy4p5NKlkEFQSorARK3LNJhe9x9Pc4E+bzSuvDzoEL9uyDwOVfZnnyWyf3OBMZaBcYyJQYSPy+roeU232QQ1C7AS"
    "rXHsoWv69rhLPB2fg/s2GSZ2M9xUJQewDKkkCJfoZU8ggqpCFbeECJfoZUOP/0+bdhvqS0HgR8+mx8Dd1/n/D1Pk90kn8bGUgHA9kSA4nek1QK"
    "CMoAqIIESvSypFJEUGGAKkqgxCkdqZQQVERDtvCAEr0+qXD+afLfVR9Pw/9lnH944rs1djdV6366an6ZnW/e39V6TPB31NF1VGwYNKej9434/W"
    "HtD7ChpZk="
)


@pytest.mark.parametrize(
    ("found", "problem"),
    [(WITHOUT_POSITIONS, "entry 29 is missing"), (UNKNOWN_KIND, "entry 35 has the unknown kind")],
    ids=["without positions", "unknown kind"],
)
def test_read_reports_damage(found, problem):
    data = zlib.decompress(base64.b64decode(found))
    disk = _disk().crash("all")
    paths = segments(disk)
    disk.corrupt(paths[data[0] % len(paths)], 0, _sealed(data[1 : SMALL + 1].ljust(SMALL, b"\0")))
    log = store(disk)
    log.log = SILENT
    with pytest.raises(StorageCorrupt, match=problem):
        content(log, result(log.open()))
    result(log.close())
