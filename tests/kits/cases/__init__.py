"""Tests of the toolkit that run on a state machine and on a bundled application.

A test module of the toolkit and one in ``tests/contrib`` each subclass them, and supply the application.
They import the module and not its classes, because the runners would collect those as tests.
"""
