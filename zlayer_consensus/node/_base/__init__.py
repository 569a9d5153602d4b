"""What every part of a node uses: its context, clock, workers and problems."""
