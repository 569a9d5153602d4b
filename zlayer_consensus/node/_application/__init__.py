"""What a program gives to its node, and what the node reports to it."""
