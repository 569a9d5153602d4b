"""A program that runs the daemon's node, with TLS between the members, for :class:`._programs.Programs`."""

from __future__ import annotations

import os
import sys
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

import zlayer_consensus as zc
from zlayer_consensus.tls import CertificateAuthority

from ._counter import counter, take_orders
from ._outstanding import split_setup


def main(setup: str, directory: str, address: str, *others: str) -> None:
    """Run the node until it is killed.

    :param setup: ``single``, or ``packed`` for a ``Batcher``; see :func:`split_setup`.
    """
    setup, new_command = split_setup(setup)
    is_packed = setup == "packed"

    addresses = sorted([address, *others])
    node_id = addresses.index(address) + 1
    # Clients get the same port at another address of loopback.
    members = [
        zc.InitialMember(number, each, each.replace("127.0.0.1", "127.0.0.2"))
        for number, each in enumerate(addresses, 1)
    ]

    # The programs start one after the other, so the first one makes the CA.
    authority = CertificateAuthority(os.path.join(os.path.dirname(directory), "certificates"))
    [folder] = authority.issue({f"node-{node_id}": ["127.0.0.1"]})
    tls = {"peer": {name: f"{folder}/{name}.pem" for name in ("certificate", "key", "authority", "crl")}}

    ready: Deferred[zc.ConsensusNode[Any, Any]] = Deferred()

    async def report_ready(node: zc.ConsensusNode[Any, Any]) -> None:
        ready.callback(node)

    orders = Deferred.fromCoroutine(take_orders(ready, is_packed, new_command))
    _ = orders.addErrback(Failure.printTraceback, sys.stderr)
    application = counter(is_packed).replace(main=report_ready)
    zc.run(node_id, members, directory, application, tls=tls, log_level=None)  # standard output is for the responses


if __name__ == "__main__":
    main(*sys.argv[1:])
