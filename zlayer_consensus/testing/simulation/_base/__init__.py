"""What every part of a run uses: the time, the trace and the context."""
