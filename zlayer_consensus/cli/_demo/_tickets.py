"""The application of the demo. It has a bug, which the demo fixes in a copy; so its import is not relative."""

from dataclasses import dataclass, field

from zlayer_consensus.replicated import Replicated, command, query


@dataclass
class Tickets(Replicated):
    """Sells numbered tickets."""

    sold: dict[str, int] = field(default_factory=dict)

    @command
    def sell(self, customer: str) -> int:
        """Return the number of a new ticket."""
        self.sold[customer] = self.sold.get(customer, 0) + 1
        return self.count()

    @command
    def close_account(self, customer: str) -> None:
        """Forget a customer, which fails for one without tickets."""
        self.sold["former customers"] = self.sold.pop(customer) + self.sold.get("former customers", 0)

    @query
    def count(self) -> int:
        """Return how many tickets were sold."""
        return sum(self.sold.values())
