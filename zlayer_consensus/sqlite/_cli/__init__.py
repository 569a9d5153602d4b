"""What a state in SQLite adds to the ``zconsensus`` command."""
