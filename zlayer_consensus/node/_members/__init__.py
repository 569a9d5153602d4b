"""The other members: their addresses and identities, calls to them, and joining them."""
