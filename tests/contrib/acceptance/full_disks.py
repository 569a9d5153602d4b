"""``python -m tests.contrib.acceptance.full_disks``: the scenario ``tests.acceptance.full_disks`` for the store."""

import sys

from tests.acceptance.full_disks import main

from ._store import Store

if __name__ == "__main__":
    sys.exit(main(Store()))
