"""Seats that a customer holds for a while, and then buys. Run it with: zconsensus dev seats:Seats"""

from dataclasses import dataclass, field

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated


class SeatTaken(zc.DomainError):
    pass


class NotHeld(zc.DomainError):
    pass


@dataclass
class Seats(replicated.Replicated, refusals=SeatTaken | NotHeld):
    customers: dict[str, str] = field(default_factory=dict)

    @replicated.command
    def hold(self, seat: str, customer: str, seconds: float = 600) -> int:
        if seat in self.customers:
            raise SeatTaken(f"{seat} is taken")
        self.timers.set(Seats._release(seat), after=seconds)
        self.customers[seat] = customer
        return self.context.index

    @replicated.command
    def buy(self, seat: str, customer: str) -> None:
        if self.customers.get(seat) != customer:
            raise NotHeld(f"{customer} does not hold {seat}")
        self.timers.cancel(Seats._release(seat))

    @replicated.command
    def _release(self, seat: str) -> None:
        del self.customers[seat]

    @replicated.query
    def customer(self, seat: str) -> str | None:
        return self.customers.get(seat)
