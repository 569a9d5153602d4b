"""Clusters of real processes, with real sockets, files and threads."""
