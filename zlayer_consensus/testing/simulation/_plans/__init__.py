"""What a run simulates: the scenario, and the plan that is drawn from a seed.

- ``_scenario``, ``_actions``, ``_store``: an application with its clients' requests, and the default one.
- ``_plan``, ``_plan_file``, ``_shrink``: a plan, its file, and the search for a smaller one.
"""
