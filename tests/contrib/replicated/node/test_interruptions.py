"""What a method leaves behind when its thread is interrupted."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from pathlib import Path
from threading import Event
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.system import free_ports
from zlayer_consensus import blocking
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

LOG = logging.getLogger(__name__)
HAS_LOCK = Event()


class Methods(replicated.Replicated):
    @replicated.query
    def hang_in_logging(self) -> None:
        LOG.handlers[0].acquire()
        HAS_LOCK.set()
        while True:
            pass


@dataclass
class Fields(Methods):
    pass


class Database(Methods, ReplicatedDatabase):
    migrations = {"first": "CREATE TABLE unused (id)"}


@pytest.mark.parametrize("kind", [Fields, Database])
def test_interrupted_method_leaves_no_handler_of_logging_locked(
    kind: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    handler: Any = logging.Handler()
    monkeypatch.setattr(LOG, "handlers", [handler])
    HAS_LOCK.clear()
    node: blocking.Node
    with blocking.Node(1, {1: f"127.0.0.1:{free_ports(1)[0]}"}, tmp_path, kind) as node:  # its stop interrupts
        while not HAS_LOCK.is_set():
            with pytest.raises(zc.DeadlineExceeded):
                node.query(kind.hang_in_logging(), timeout=0.1)
    try:
        assert handler.lock.acquire(timeout=20)
    finally:
        handler.createLock()  # Python takes it at its exit
