"""The tests. A folder with the name of a package of the product, less any leading underscore, tests that package.

The other folders are:

``contrib``
    all tests of the key-value store and of replicated classes. Every other folder has to pass without them.
``interface``
    what all nodes and clients have in common.
``processes``
    clusters of real processes.
``promises``
    a state machine with all features, through simulated minutes of deploys, restarts and floods.
``released``
    the files and messages of released versions.
``docs``
    the examples, commands and deployment files of the documentation.
``project``
    the layout, the public names, portability, and budgets of function calls.
``acceptance``
    long runs that kill, suspend, fill and upgrade real nodes: ``make acceptance``.
``fuzz``, ``mutants``
    random input for all decoders, and deliberate bugs that the simulator has to find.
``kits``
    helpers that several test modules share. ``kits/cases`` has the tests that run both on a state machine and on a
    class.
"""

import os
import resource
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"

# Nodes on loopback make a secret in the user's state directory. The processes that a test starts inherit this one, or
# the one that the test gives them, also if they import this package.
if "_TESTS_HAVE_STATE_HOME" not in os.environ:
    os.environ["_TESTS_HAVE_STATE_HOME"] = "1"
    os.environ["XDG_STATE_HOME"] = os.path.join(tempfile.gettempdir(), f"zconsensus-tests-state-{os.getuid()}")

# Some tests open hundreds of connections, and the default limit on macOS is 256 open files.
_soft, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
if 0 <= _soft < 1024:
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(1024, _hard) if _hard >= 0 else 1024, _hard))
