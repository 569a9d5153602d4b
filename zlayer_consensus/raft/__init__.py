"""The Raft algorithm, sans I/O.

One member is a ``RaftCore``. Everything that happens to it is an *input*: a message, a proposal, a completed write, the
passing of time. An input is a method call, which changes the member's ``State`` and returns ``Effects``: what to send,
write and apply. The *driver* executes the effects, and reports their results as further inputs. Time and randomness are
arguments, so the same inputs always give the same effects.

The state in memory runs ahead of the disk. A message that promises something durable, such as a vote or the
acknowledgement of an entry, is held back until the driver reports that the write has completed.

Roles change as follows. Any role becomes a follower when it accepts a newer term, or a leader of its own term::

    follower       --- election timeout ---->  pre-candidate
    follower       --- leader transfers ---->  candidate
    pre-candidate  --- majority grants ----->  candidate
    candidate      --- majority votes ------>  leader
    leader         --- cannot go on -------->  follower

A campaign that is refused or times out starts again as a follower. A learner is a follower without a vote, which never
campaigns. A leader keeps a ``Progress`` for each peer, in one of three states::

    probe             --- an append matches ----------->  replicate
    replicate         --- an append fails or is lost -->  probe
    probe, replicate  --- the entries are purged ------>  snapshot
    snapshot          --- the transfer ends or fails -->  probe

``docs/internals/raft.rst`` lists the differences from the paper, and ``tests/raft/transcripts`` has examples.
Throughout this package, ``s`` is the member's ``State``, and ``p`` is the ``Progress`` of one peer.

- ``_core``, ``_effects``, ``_state``: the inputs, the outputs, and the state between them.
- ``_election``, ``_failover``, ``_follower``: campaigning and following.
- ``_leader``, ``_replication``, ``_thrifty_replication``, ``_progress``: leading.
- ``_reads``, ``_reconfiguration``, ``_elapsed``: read indexes, changes of membership, and the cluster time.
- ``_membership``, ``_quorum``, ``_non_members``, ``_run_id``: members, majorities, and the identity of a node.
- ``_log``, ``_messages``, ``_types``, ``_config``: the data, and the settings.
"""

from .._util.exports import lazy_exports

__getattr__, _, _ = lazy_exports(__name__)

__all__ = [
    "NEW_CLUSTER",
    "NO_LOG",
    "AddLearner",
    "ChangeAddress",
    "ChangeVoters",
    "Done",
    "Effects",
    "Entry",
    "EntryKind",
    "HardState",
    "LogId",
    "LogRead",
    "LogWrite",
    "Member",
    "Membership",
    "NewEntry",
    "Persist",
    "RaftCore",
    "ReadReady",
    "RecoveredState",
    "Refused",
    "RemoveLearner",
    "ReplaceMember",
    "Reply",
    "Request",
    "Role",
    "RunId",
    "Send",
    "SendReply",
    "SendSnapshot",
    "SnapshotPoint",
]
__dir__ = __all__.copy
