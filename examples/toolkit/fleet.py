"""A cluster that nodes join with single-use tokens: its state, and its leader's work. fleet_node.py runs it.

"Let nodes join by themselves" in docs/operate/members.rst has the commands to try it.

The state machine
-----------------

AddToken, which only the operator may send, records a token. Register uses up a token, records the new node's address,
and returns the node's id. A timer removes the tokens and registrations that have expired. Once a second, the leader
adds the registered nodes, and promotes healthy learners.

* The log has only the hash of a token, and never the members' secret, because logs, snapshots and backups are copied
  to many places. A hash is of no use to a node that wants to join.
* A token is valid once, and for ten minutes of cluster time.
* A node first registers, and the leader adds it later, because add_member refuses a node that is not running. The
  registration is in the state, so that a new leader continues where the old leader has stopped.
* A new node is a learner. The leader promotes learners so that the number of voters is odd, and five at most: two
  nodes are one voter and a learner, and four nodes are three voters and a learner. An even number of voters tolerates
  no more failures than one voter fewer.
* A restored cluster forgets all tokens and registrations, and skips 1000 ids, because the old cluster may have given
  out those ids after the backup.

The program
-----------

fleet_node.py serves three resources at one port, with TLS:

/raft
    Receives the requests of the other members, which need the members' secret.
/cluster
    Is the node's HTTP interface. Changing the members and adding a token need the operator's token.
/join
    Registers a node, which needs an unused token. apply uses up the token before the route responds with the secret,
    so if two requests have the same token, only one of them gets the secret.

The commands "join" and "token", and the members, verify the server's certificate before they send anything. Never
turn that check off: whoever has a token can get the secret, and WHOEVER HAS THE SECRET CONTROLS THE CLUSTER. "init"
and "join" save the node's id and the secret in the directory "state", which only its owner can read. The node's data
directory is "state/data".

Before you use the program in production, consider these limits:

* twisted.web reads the whole body of a request before a resource can refuse it, so anybody who reaches the port can
  fill the temporary directory. Let only your own machines reach the port, or put a proxy in front of it; see
  "Members behind nginx" in docs/operate/networks.rst.
* The program listens at the host in its address, with IPv4. It reads its certificate only when it starts, sends no
  intermediate certificates, and checks no revocation list.
* All ids must come from Register. Do not add or replace a member yourself, even if a node's log or zconsensus
  suggests it, or a later node can get an id that is taken.

If a step fails
---------------

"init" is interrupted
    If it has not printed its message, delete "state", and run "init" again before you start the node.
"join" fails or is interrupted
    If "state" exists, the node is registered. Otherwise repeat "join", with a new token if the old token is refused.
    A used token never yields the secret again, even if the response was lost, because the cluster cannot tell the node
    from somebody who has copied its token. If a new token is refused when you first present it, somebody else may have
    used it. Then look for a member that you do not know, and change the secret.
The node does not start, or the leader cannot reach it
    The leader logs why it cannot add the node. The members do not change, and other nodes can join. After ten minutes,
    the registration expires. Then delete "state", and join with a new token.
The leader fails
    If a majority of the voters remains, the next leader adds and promotes the node. A cluster of one or two nodes has
    a single voter, and waits until that voter is back.
A member has lost its data
    The member waits, and does not take part in the cluster. Stop it, remove it as described below, and delete "state".
    Then join with a new token, which gives the node a new id. These steps also apply to the first node.
A majority of the voters have lost their data
    In a cluster of one or two nodes, the single voter is the majority. To learn what may be lost, read
    "A majority is damaged or lost" in docs/repair/lost-data.rst. Stop all nodes, and back up each survivor with
    "zconsensus backup --directory state/data FILE". Restore these backups as a cluster of one survivor, with the id
    and the address in its "state/node.json", as in "zconsensus restore FILE... --out new --member 2=10.0.0.2:9001".
    At that survivor, move "state/data" away, put "new/node-2" in its place, and start the node. At every other machine,
    move "state" away, and join with a new token.

Remove a member
---------------

The leader never demotes or removes a member by itself. It cannot tell a dead machine from a machine that restarts, and
a cluster that shrinks whenever a member is silent can end up with its only copy on one disk. An operator removes a
member with "zconsensus member remove 3", or only demotes it by adding --retain. If the number of voters is then even,
the leader promotes a healthy learner, which can be the member that you have just demoted. Remove dead learners, too:
until it is removed, a dead learner keeps the cluster from switching to any new version. Then change the secret.

Change the secret
-----------------

A removed node still knows the secret. A node that has registered and never started knows it, too. To lock them out:

1. Issue no tokens until you have finished, and wait until the last token is ten minutes old, because until then it may
   still yield the secret. These are minutes of cluster time, which stands still while the cluster has no leader or no
   quorum, so add the duration of any outage.
2. Create a new secret with secrets.token_hex(32). At all members, replace the old secret in "state/members.secret", by
   the steps of "Replace the members' token" in docs/operate/security.rst; no restart is needed. Do not distribute the
   new secret with a command, which would put it into the log.

A new secret does not undo an attack: whoever had the old secret may have changed the members and all data.
"""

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
