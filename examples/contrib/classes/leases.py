"""Leases with fencing tokens, as a part that an application inherits."""

from dataclasses import dataclass, field

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated


class LeaseLost(zc.DomainError):
    pass


@dataclass
class Leases(replicated.Replicated, refusals=LeaseLost):
    leases: dict[str, tuple[str, int]] = field(default_factory=dict)
    last_token: int = 0

    @replicated.command
    def acquire(self, name: str, owner: str, seconds: float) -> int | None:
        """Take or renew a lease. Return its fencing token, or None if another owner has it."""
        holder, token = self.leases.get(name, (owner, self.last_token + 1))
        if holder != owner:
            return None
        self.timers.set(Leases._expire_lease(name), after=seconds)
        self.leases[name], self.last_token = (owner, token), max(token, self.last_token)
        return token

    @replicated.command
    def _expire_lease(self, name: str) -> None:  # a subclass might override a plain _expire by accident
        del self.leases[name]

    def check_token(self, name: str, token: int) -> None:
        if name not in self.leases or self.leases[name][1] != token:
            raise LeaseLost(f"the lease {name} does not have the token {token}")

    def on_new_cluster(self) -> None:
        """Skip the tokens that the old cluster may have issued after its backup."""
        super().on_new_cluster()
        self.last_token = max(self.last_token, self.context.time_ms * 1000)


@dataclass
class Documents(Leases):
    texts: dict[str, str] = field(default_factory=dict)

    @replicated.command
    def save(self, name: str, text: str, token: int) -> None:
        self.check_token(name, token)
        self.texts[name] = text

    @replicated.query
    def text(self, name: str) -> str:
        return self.texts.get(name, "")
