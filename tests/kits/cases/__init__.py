"""Tests of the toolkit that run on a state machine and on a class.

A test module of the toolkit and one in ``tests/contrib/replicated`` each subclass them, and supply the application.
They import the module and not its classes, because the runners would collect those as tests.
"""
