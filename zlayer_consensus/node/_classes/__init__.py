"""The processor for classes: the leader evaluates each command, and the log carries its changes.

``docs/internals/evaluation.rst`` has the rules.
"""
