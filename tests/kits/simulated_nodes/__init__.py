"""Whole nodes on a simulated network and a manual clock."""
