"""Sends the same random requests to etcd and to a node of this project, and compares the responses."""
