"""The acceptance tests of the key-value store and of classes, with the harness of ``tests.acceptance``."""
