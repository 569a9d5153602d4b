"""``python -m tests.contrib.acceptance.responses``: the scenario ``tests.acceptance.responses`` for the store."""

import sys

from tests.acceptance.responses import main

from ._store import Store

if __name__ == "__main__":
    sys.exit(main(Store()))
