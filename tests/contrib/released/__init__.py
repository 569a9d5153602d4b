"""Files and messages that earlier versions wrote for the store and for classes; see ``tests.released``.

From 0.14 on, ``search`` is a database with a table of FTS5. The directory in ``search-stopped`` has the same data after
an orderly stop, with the working copy and its note in ``work``.
"""
