"""The contract for executing commands and queries, and what its two implementations share."""
