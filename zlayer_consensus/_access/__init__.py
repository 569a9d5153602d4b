"""What a client may do, and how much of it."""
