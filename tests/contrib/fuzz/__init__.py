"""Fuzz tests for the decoders of the key-value store."""
