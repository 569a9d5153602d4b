"""Stores and their files, on simulated and on real disks."""
