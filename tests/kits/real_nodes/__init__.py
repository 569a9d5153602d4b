"""Nodes with real sockets and files, most in processes of their own."""
