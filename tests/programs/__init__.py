"""Checks and measurements that are run as programs, most by a target of ``make``, and the tests of these programs."""
