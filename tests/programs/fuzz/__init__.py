"""Fuzz tests for every decoder. ``python -m tests.programs.fuzz`` runs a longer search with atheris."""
