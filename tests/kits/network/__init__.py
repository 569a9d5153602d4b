"""Real networks on this machine: namespaces, slow links, relays and certificates."""
