"""The key-value store with its values in files, for more data than fits in memory.

``docs/internals/value-files.rst`` describes the files. Only the daemon imports this package, for the setting
``storage.values``, so it can be removed without changes elsewhere.
"""

from ._machine import FileKeyValueMachine

__all__ = ["FileKeyValueMachine"]
