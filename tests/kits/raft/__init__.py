"""Clusters of cores, without nodes around them."""
