"""The application of the demo. It has a bug, which the demo fixes in a copy; so its import is not relative."""

import socket
from dataclasses import dataclass, field

from zlayer_consensus import Command, Replicated, command, current_task, query, task


@dataclass
class Tickets(Replicated):
    """Sells numbered tickets, and has receipts printed by another program."""

    sold: dict[str, int] = field(default_factory=dict)
    closed: list[str] = field(default_factory=list)
    printed: list[str] = field(default_factory=list)

    @command
    def sell(self, customer: str) -> int:
        """Return the number of a new ticket."""
        self.sold[customer] = self.sold.get(customer, 0) + 1
        return self.count()

    @command
    def close_account(self, customer: str) -> None:
        """Forget a customer, which fails halfway for one without tickets."""
        self.closed.append(customer)
        self.sold["former customers"] = self.sold.pop(customer) + self.sold.get("former customers", 0)

    @command
    def order_receipt(self, printer_port: int) -> None:
        """Have a receipt printed."""
        self._print.enqueue(printer_port)

    @task
    @staticmethod
    def _print(port: int) -> Command[None]:
        with socket.create_connection(("127.0.0.1", port), timeout=60) as printer, printer.makefile() as reply:
            printer.sendall(f"{current_task().id}\n".encode())
            return Tickets._printed(reply.read())

    @command
    def _printed(self, receipt: str) -> None:
        self.printed.append(receipt)

    @query
    def count(self) -> int:
        """Return how many tickets were sold."""
        return sum(self.sold.values())

    @query
    def closed_accounts(self) -> list[str]:
        """Return the former customers."""
        return self.closed

    @query
    def receipts(self) -> list[str]:
        """Return the receipts that were printed."""
        return self.printed
