"""Forwarding: a follower sends commands and administrative operations to the leader, which executes them."""
