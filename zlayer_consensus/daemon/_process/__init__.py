"""The operating system's side of a node: sockets, descriptors, logging, garbage collection and exit codes."""
