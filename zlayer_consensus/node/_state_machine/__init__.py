"""The processor for state machines: every member applies each command, so their code has to agree on what it does.

Versions and the check of a replay guard that.
"""
