"""The members: their addresses and identities, calls to them, joining them, and changes of membership."""
