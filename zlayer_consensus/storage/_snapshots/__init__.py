"""The state machine store, which keeps snapshots of the application's state in memory or in files.

``docs/internals/snapshot-format.rst`` describes the files.

- ``_store``, ``_file_store``, ``_memory``, ``_streams``: the store, its two variants, and its writers and readers.
- ``files``, ``parts``, ``format``: snapshots in directories.
- ``_reserve``: disk space for the next snapshot.
- ``_machine_files``, ``_working_directory``: a state machine's own files, and their directory.
"""
