"""Helpers that need the key-value store or a class. They are arranged like ``tests/kits``."""
