"""The processor for classes: the leader evaluates each command, and the log carries its changes.

``docs/contrib/evaluation.rst`` has the rules.

- ``_processor``, ``_problems``, ``_disk_space``: the processor, and its problems.
- ``_backlog``, ``_evaluator``, ``_leader_draft``, ``_batch``: at the leader, from waiting commands to entries.
- ``_applying``, ``_dropped``: how every member applies those entries, and builds its indexes.
- ``_queries``, ``_large_results``, ``_forwarded_queries``: queries, which wait in a backlog, too.
- ``_tasks``: the tasks that the leader runs.
- ``_releases``, ``_takeover``, ``_probation``, ``_failure_shares``: which release leads, its migrations, and its
  verdict.
"""
