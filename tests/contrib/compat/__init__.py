"""``make compat``: programs that were written for etcd run unchanged on this project, with the same results."""
