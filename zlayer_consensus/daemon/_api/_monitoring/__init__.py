"""The status, the metrics and the events of a node."""
