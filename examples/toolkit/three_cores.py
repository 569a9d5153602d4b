"""Elects a leader among three cores and commits an entry, with nothing but a loop."""

from collections import deque
from random import Random

from zlayer_consensus import ConsensusConfig
from zlayer_consensus.raft import EntryKind, Member, Membership, NewEntry, RaftCore, RecoveredState

now = 0.0
random = Random(2026).random
config = ConsensusConfig()
seats = [Member(node, node.to_bytes(16, "big"), f"node{node}.example:7000") for node in (1, 2, 3)]
cores = {
    seat.node_id: RaftCore(node_id=seat.node_id, config=config, start=RecoveredState(), random=random, now=now)
    for seat in seats
}
logs = {node: [] for node in cores}  # what would be on disk
states = {node: [] for node in cores}  # the state machine: a list of commands
inputs = deque()  # (node, method of its core, arguments): what will happen next


def execute(node, effects):
    """Execute the effects of a core, and queue their results as new inputs."""
    core = cores[node]
    if effects.fatal:
        raise effects.fatal
    for send in effects.send:
        token = (node, send)  # routes the reply back to the sender
        inputs.append((send.peer, cores[send.peer].request, (token, node, send.message)))
    for reply in effects.replies:
        asker, send = reply.token
        inputs.append((asker, cores[asker].response, (send.peer, send.message, reply.message)))
    for persist in effects.persist:
        logs[node].append(persist.write)
        inputs.append((node, core.persisted, (persist.seq, persist.last)))
    if effects.commit_index is not None:
        for entry in core.entries(len(states[node]) + 1, effects.commit_index, 1 << 20):
            states[node].append(entry.payload if entry.kind == EntryKind.COMMAND else None)


for node, core in cores.items():
    execute(node, core.bootstrap(Membership.initial(seats), now))

proposed = False
while not all(b"hello" in state for state in states.values()):
    if inputs:
        node, method, arguments = inputs.popleft()
        execute(node, method(*arguments, now))
    else:  # nothing to do: let time pass until a core wants to be woken
        node = min(cores, key=lambda node: cores[node].next_wake)
        now = cores[node].next_wake
        execute(node, cores[node].tick(now))
    if cores[node].leads and not proposed:
        proposed = True
        execute(node, cores[node].propose([NewEntry(b"hello")], int(now * 1000), now))
        print(f"node {node} leads in term {cores[node].term}")

for node, state in states.items():
    print(f"node {node} has applied {len(state)} entries: {state}")
