"""Files and messages that earlier versions wrote. Never change or delete a directory, a backup or an export.

Each version has a folder, and in it one for each kind of application:

- ``data.tar.xz``: a data directory that was copied while its node ran, with a snapshot and entries after it.
- ``stopped.tar.xz``: one whose snapshot has all commands, for ``zconsensus convert``.
- ``state.backup``: a backup of the running cluster, with the same contents.
- ``calls.json``: calls in a session that ``data.tar.xz`` has, and their results.

``taken-over`` has directories on which that version has continued or restored the data of a still older one. In
``raised``, 0.9.0 has done so. A folder that ends with ``-first`` has an earlier recording of its version, and ``early``
has the data of three commits before 0.1.0. ``leases`` has what the commands for leases do; see ``_leases.py``.
"""
