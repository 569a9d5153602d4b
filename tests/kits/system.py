"""Free ports, and starting and awaiting processes. The demo needs the same, so the code is in the product."""

from zlayer_consensus.cli._demo._local_cluster import (
    TWISTD,
    ClusterFailed,
    child_environment,
    free_ports,
    last_log_line,
    wait_for,
)

__all__ = ["TWISTD", "ClusterFailed", "child_environment", "free_ports", "last_log_line", "wait_for"]
