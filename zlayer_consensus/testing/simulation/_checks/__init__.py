"""The invariants, and the observers of logs and states that feed them."""
