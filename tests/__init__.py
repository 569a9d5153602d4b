"""The tests. A folder with the name of a package of the product tests that package.

``kv``, ``replicated`` and ``sqlite`` have all tests of the applications, also those of their commands, routes,
simulation and real processes. ``raft``, ``storage``, ``network`` and ``node`` have to pass without the applications.

The other folders are:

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
``compat``, ``differential``
    programs that were written for etcd, and random requests whose responses are compared with etcd's.
``fuzz``, ``mutants``
    random input for all decoders, and deliberate bugs that the simulator has to find.
``kits``
    helpers that several test modules share. Those for the store or for classes have modules of their own, and no other
    imports an application. ``kits/cases`` has the tests that run both on a state machine and on a class.
"""

import resource
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"

# Some tests open hundreds of connections, and the default limit on macOS is 256 open files.
_soft, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
if 0 <= _soft < 1024:
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(1024, _hard) if _hard >= 0 else 1024, _hard))
