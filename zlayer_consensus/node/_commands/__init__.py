"""The path of a command or a read, from the caller to its result."""
