"""A cluster that nodes join with single-use tokens: its state, and its leader's work. fleet_node.py runs it."""

from dataclasses import dataclass, field
from hashlib import sha256

from twisted.internet.task import deferLater
from twisted.logger import Logger

import zlayer_consensus as zc
from zlayer_consensus.errors import MembershipRefused

TOKEN_MS = 10 * 60 * 1000
REGISTRATION_MS = 10 * 60 * 1000
MAX_VOTERS = 5

log = Logger()


@dataclass(frozen=True)
class AddToken(zc.Command[None]):
    token_hash: str


@dataclass(frozen=True)
class Register(zc.Command[int]):
    token_hash: str
    address: str


@dataclass
class Registration:
    address: str
    deadline: int


@dataclass
class Fleet:
    next_id: int = 2  # the first node has the id 1
    tokens: dict[str, int] = field(default_factory=dict)  # the deadline of each unused token, by its hash
    registrations: dict[int, Registration] = field(default_factory=dict)  # by node id


def hash_of(token):
    return sha256(token.encode()).hexdigest()


def check_token(fleet, token_hash):
    if token_hash not in fleet.tokens:
        raise zc.DomainError("invalid_token", "the token is wrong, has expired, or was used")


def apply(fleet, command, context):
    match command:
        case AddToken(token_hash):
            fleet.tokens[token_hash] = context.elapsed_ms + TOKEN_MS
        case Register(token_hash, address):
            check_token(fleet, token_hash)
            del fleet.tokens[token_hash]

            node_id = fleet.next_id
            fleet.next_id += 1
            fleet.registrations[node_id] = Registration(address, context.elapsed_ms + REGISTRATION_MS)
            return node_id


def next_timer(fleet):
    deadlines = [each.deadline for each in fleet.registrations.values()]
    return min([*deadlines, *fleet.tokens.values()], default=None)


def on_timer(fleet, context):
    now = context.elapsed_ms
    fleet.tokens = {token_hash: deadline for token_hash, deadline in fleet.tokens.items() if deadline > now}
    fleet.registrations = {node_id: each for node_id, each in fleet.registrations.items() if each.deadline > now}


def on_new_cluster(fleet, context):
    # Since the backup was taken, its tokens may have been used, and further ids may have been given out.
    fleet.next_id += 1000
    fleet.tokens.clear()
    fleet.registrations.clear()


def check_client(client, command):
    if isinstance(command, AddToken) and client != "operator":
        raise zc.DomainError("not_the_operator", f"{client} may not add a token")


async def add_learners(node, quiet_until):
    """Add each registered node that is running. Log once a minute why another one cannot be added."""
    addresses = await node.read_state(lambda fleet: {n: each.address for n, each in fleet.registrations.items()})
    for node_id in sorted(addresses.keys() - node.voter_ids - node.learner_ids):
        try:
            await node.add_member(node_id, addresses[node_id], role="learner", wait=False, timeout=3, forward=False)
        except MembershipRefused as error:
            now = node.clock.seconds()
            if now >= quiet_until.get(node_id, now):
                quiet_until[node_id] = now + 60
                log.warn("Node {id} is registered, but cannot be added now: {error}", id=node_id, error=error)


async def promote_learners(node):
    """Promote as many healthy learners as leave an odd number of voters."""
    peers = node.metrics().replication
    healthy = [n for n, peer in peers.items() if n in node.learner_ids and is_healthy(peer)]

    voters = node.voter_ids
    wanted = min(len(voters) + len(healthy), MAX_VOTERS)
    if wanted % 2 == 0:
        wanted -= 1
    if wanted <= len(voters):
        return

    # One change for all of them, so that a failure cannot leave an even number. Do not await anything between reading
    # the voters and this call: it would demote a voter that an operator has added meanwhile.
    chosen = sorted(healthy, key=lambda n: peers[n].lag)[: wanted - len(voters)]
    try:
        await node.change_membership(voters.union(chosen), retain=True, forward=False)
    except MembershipRefused as error:
        log.info("The nodes {chosen} cannot be promoted yet: {error}", chosen=chosen, error=error)


def is_healthy(peer):
    return peer.responded_within(1) and peer.state == "replicate" and not (peer.full or peer.alarmed)


async def grow(node, leadership):
    quiet_until = {}
    while True:
        await add_learners(node, quiet_until)
        await promote_learners(node)
        await deferLater(node.clock, 1)


def make_machine():
    return zc.FunctionStateMachine(
        Fleet(), apply, next_timer=next_timer, on_timer=on_timer, on_new_cluster=on_new_cluster
    )


TYPES = zc.declare_raft_types(AddToken | Register, client_commands=AddToken)
application = zc.Application(make_machine, name="fleet", types=TYPES, check_client=check_client, while_leader=grow)
