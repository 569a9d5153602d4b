"""``python -m tests.contrib.fuzz``: like ``python -m tests.fuzz``, with the decoders of the key-value store, too."""

import sys

from tests.fuzz.__main__ import main

if __name__ == "__main__":
    sys.exit(main(__package__, "tests.fuzz"))
