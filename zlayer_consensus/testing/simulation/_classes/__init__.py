"""The parts of the simulator for a class, whose commands run only at the leader."""
