"""``python -m benchmarks.contrib [PART ...]``: the toolkit's parts, and those with the store or a class."""

import sys

from benchmarks._command import main

from ._suite import FullSuite

if __name__ == "__main__":
    sys.exit(main(FullSuite()))
