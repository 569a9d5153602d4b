"""What the callers of a cluster share, whether they are clients or nodes: sessions, retries and timeouts."""
