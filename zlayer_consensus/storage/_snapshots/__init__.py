"""The state machine store, which keeps snapshots of the application's state in memory or in files.

``docs/internals/snapshot-format.rst`` describes the files.

- ``_store``, ``_file_store``, ``_memory``, ``_streams``: the store, its two variants, and its writers and readers.
- ``files``, ``parts``, ``format``: snapshots in directories.
- ``_reserve``, ``_working_directory``: disk space for the next snapshot, and a state machine's own files.
"""
