"""The tests, arranged like the package. Helpers that several test modules share are in ``tests/kits``."""

import resource
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"

# Some tests open hundreds of connections, and the default limit on macOS is 256 open files.
_soft, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
if 0 <= _soft < 1024:
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(1024, _hard) if _hard >= 0 else 1024, _hard))
