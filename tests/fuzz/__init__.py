"""Fuzz tests for every decoder. ``python -m tests.fuzz`` runs a longer search with atheris."""
