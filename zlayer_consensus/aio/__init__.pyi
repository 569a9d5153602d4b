"""The public names. Each is loaded when it is first used."""
