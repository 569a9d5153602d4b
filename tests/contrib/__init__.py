"""The tests of the key-value store and of replicated classes. No other test imports from this folder."""
