"""``zconsensus log``: the commands that inspect a data directory."""
