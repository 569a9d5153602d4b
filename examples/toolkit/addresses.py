"""Blocked addresses. The commands contain a type that needs hooks."""

from dataclasses import dataclass
from ipaddress import IPv4Address

import zlayer_consensus as zc


@dataclass(frozen=True)
class Block(zc.Command[None]):
    address: IPv4Address


def configure(converter):
    converter.register_unstructure_hook(IPv4Address, str)
    converter.register_structure_hook(IPv4Address, lambda text, _type: IPv4Address(text))


def apply(blocked, command):
    blocked.add(str(command.address))


TYPES = zc.declare_raft_types(Block, client_commands=Block, configure=configure)
application = zc.Application(lambda: zc.FunctionStateMachine(set(), apply), name="addresses", types=TYPES)
