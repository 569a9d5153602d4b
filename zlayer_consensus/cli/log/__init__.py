"""``zconsensus log``: the commands that inspect and repair a data directory."""
