"""A node's configuration: its model, its sources, and their validation."""
