"""Snapshots: when they are taken, and how they are sent and received."""
