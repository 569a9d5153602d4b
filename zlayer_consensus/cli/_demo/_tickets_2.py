"""The second version of the demo's application, which fixes the bug."""

from dataclasses import dataclass

from ...replicated import command
from . import _tickets_1


@dataclass
class Tickets(_tickets_1.Tickets, version=2, previous=_tickets_1.Tickets):
    """Sells numbered tickets."""

    @command
    def close_account(self, customer: str) -> None:
        """Forget a customer."""
        if customer in self.sold:
            super().close_account(customer)
