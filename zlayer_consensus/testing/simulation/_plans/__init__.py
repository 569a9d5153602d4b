"""What a run simulates: the scenario, and the plan that is drawn from a seed."""
