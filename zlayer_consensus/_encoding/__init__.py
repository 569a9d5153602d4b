"""Serialization of values: canonical CBOR, plain Python values, and declared types."""
