"""The replicated state of the store, and its state machine."""
