"""``make demo``: a cluster of real ``twistd`` processes on this machine."""
