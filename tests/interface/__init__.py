"""What all nodes and clients have in common: calls, errors and types."""
