"""``make demo`` and ``make cluster``: a cluster of real ``twistd`` processes on this machine."""
