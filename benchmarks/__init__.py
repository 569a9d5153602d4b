"""``make bench``: measures the throughput and resource use of clusters, compared with other systems on this machine."""

import tests  # noqa: F401 - it keeps the secret of nodes on loopback out of the user's home
