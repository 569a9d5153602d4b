"""Small helpers that several packages share. None of them knows Raft, the node or a protocol."""
