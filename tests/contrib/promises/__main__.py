"""``python -m tests.contrib.promises FIRST..LAST``: runs seeds, and reports which promises they break."""

import sys

from tests.promises._command import main

from ._workload import draw

if __name__ == "__main__":
    sys.exit(main("tests.contrib.promises", draw))
