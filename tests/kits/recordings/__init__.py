"""Records the files and messages of a release, for ``tests/released`` and for the bundled applications."""
