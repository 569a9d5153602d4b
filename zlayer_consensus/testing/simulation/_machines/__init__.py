"""The simulated machines, and what is observed between them."""
