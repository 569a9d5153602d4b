"""The faults that the simulator injects."""
