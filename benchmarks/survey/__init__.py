"""Times each feature through each interface, in processor time, beside a baseline of the same run.

It shows maintainers where to look next. It is no test, and has no thresholds. It imports no private module, so that
it can measure other checkouts, too.

- ``__main__``, ``_run``: the command line, and the process that measures.
- ``_rows``: what a group yields, and the report.
- ``_processes``: programs and real nodes, and their processor time.
- ``_inputs``: the values, which are drawn from a seed.
- ``_applications``: what the nodes run, and the loops that run inside them.
- ``_commands``, ``_calls``, ``_reactions``, ``_states``, ``_backups``, ``_log``: the groups of rows.
"""
