"""A class whose task waits for another program, so that a test decides when the task ends."""

from __future__ import annotations

import socket
from dataclasses import dataclass, field

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated


@dataclass
class Receipts(replicated.Replicated):
    printed: list[str] = field(default_factory=list)

    @replicated.command
    def order(self, printer_port: int) -> None:
        self._print.enqueue(printer_port)

    @replicated.task
    @staticmethod
    def _print(port: int) -> zc.Command[None]:
        """Send the task's id to the printer, and store its response."""
        with socket.create_connection(("127.0.0.1", port)) as printer, printer.makefile() as response:
            printer.sendall(f"{replicated.current_task().id}\n".encode())
            return Receipts._store(response.read())

    @replicated.command
    def _store(self, receipt: str) -> None:
        self.printed.append(receipt)

    @replicated.query
    def all(self) -> list[str]:
        return self.printed
