"""A rate limiter, version 2: requests have a cost, a key can be reset, and refusals are counted."""

from dataclasses import dataclass, field

from zlayer_consensus import Application, ApplyContext, FunctionStateMachine, declare_raft_types


@dataclass(frozen=True)
class Take:
    key: str
    cost: int = 1  # new


@dataclass(frozen=True)
class Reset:  # new
    key: str


@dataclass
class Window:
    until_ms: int
    used: int = 0


@dataclass
class Limits:
    windows: dict[str, Window] = field(default_factory=dict)
    refused: int = 0  # new


def apply(limits: Limits, command: Take | Reset, context: ApplyContext) -> bool:
    if isinstance(command, Reset):
        return limits.windows.pop(command.key, None) is not None
    window = limits.windows.get(command.key)
    if window is None or window.until_ms <= context.elapsed_ms:
        window = limits.windows[command.key] = Window(context.elapsed_ms + 60_000)
    allowed = window.used + command.cost <= 10
    if allowed:
        window.used += command.cost
    elif context.version >= 2:  # version 1 did not count, and its members may still be running
        limits.refused += 1
    return allowed


limiter = Application(
    lambda: FunctionStateMachine(Limits(), apply), types=declare_raft_types(Take | Reset, bool), version=2
)
