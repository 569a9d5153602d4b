"""The version of zlayer-consensus. ``setup.cfg`` reads it here.

Nodes report it too. Reading it from the package metadata instead would cost them half a megabyte of memory.
"""

from typing import Final

VERSION: Final = "0.14.0"
