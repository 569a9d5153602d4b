"""
Acceptance tests with real processes. ``python -m tests.acceptance.<name>`` runs one scenario at full length.

``test_scenarios`` runs short versions with the other tests, and ``make acceptance`` runs the long ones.
"""
