"""Values to bytes and back: canonical CBOR, plain Python values, and declared types."""
