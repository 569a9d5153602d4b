"""``python -m tests.contrib.acceptance.kill_all``: the scenario ``tests.acceptance.kill_all`` for the store."""

import sys

from tests.acceptance.kill_all import main

from ._store import Store

if __name__ == "__main__":
    sys.exit(main(Store()))
