"""Applications and types for tests to replicate."""
