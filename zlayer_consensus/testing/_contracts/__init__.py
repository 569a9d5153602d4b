"""Test suites that any implementation of a replaceable part can run."""
