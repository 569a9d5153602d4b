"""Evaluation at the leader, for machines that provide ``IEvaluatingMachine``. ``docs/internals/evaluation.rst`` has
the rules, to whose numbers the comments refer.
"""
