"""What :mod:`zlayer_consensus.blocking` and :mod:`zlayer_consensus.aio` have in common."""
