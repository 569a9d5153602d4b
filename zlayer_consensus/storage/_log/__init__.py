"""The log store: entries, term and vote; in memory and in segment files.

``docs/internals/storage-format.rst`` describes the files. ``_store`` is the file-backed store, ``_writer`` its
blocking half, and ``recovery`` opens an existing log.
"""
