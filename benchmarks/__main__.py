"""``python -m benchmarks [PART ...]``: the toolkit's parts, which ``docs/reference/performance.rst`` describes."""

import sys

from ._command import main
from ._suite import Suite

if __name__ == "__main__":
    sys.exit(main(Suite()))
