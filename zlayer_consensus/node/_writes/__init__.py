"""The path of a command: from its caller to the leader's log, and from there to its result.

- ``_ordered_calls``, ``_leader_work``: the calls of the node's own program, and its work while it leads.
- ``_proposals``, ``_batch_timer``: the queue, and when a batch leaves it.
- ``_forwarder``, ``_forward_client``, ``_forward_server``: from a follower to the leader: the contract, and both sides.
- ``_applier``, ``_appended``: applying committed entries, and finding the calls that wait for them.
"""
