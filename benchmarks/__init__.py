"""``make bench``: measures the throughput and resource use of clusters, compared with other systems on this machine."""
