"""
Bugs that are injected into copies of the product, one at a time, to check that the simulator finds each one.

``patches/`` holds one patch per bug. ``python -m tests.mutants`` runs them all, and those of the bundled applications;
see "Mutants" in docs/internals/development.rst.
"""
