"""The log store: entries, term and vote; in memory and in segment files.

``docs/internals/storage-format.rst`` describes the files.

- ``_store``, ``_memory``, ``index``: the store on files, the store in memory, and the rules that both enforce.
- ``_writer``, ``_packing``, ``_segment_files``: the blocking half of the store on files.
- ``recovery``, ``scan``, ``verify``: opening, reading and checking a log.
- ``segment``, ``record``, ``identity``, ``run_ids``: the formats.
"""
