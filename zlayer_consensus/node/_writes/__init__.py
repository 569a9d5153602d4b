"""The path of a command: from its caller to the leader's log, and from there to its result."""
