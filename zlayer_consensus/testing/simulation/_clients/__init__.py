"""The simulated clients, and the checks of the responses that they get."""
