"""A rate limiter, version 1: each key may make ten requests in a minute."""

from dataclasses import dataclass, field

from zlayer_consensus import Application, ApplyContext, FunctionStateMachine, declare_raft_types


@dataclass(frozen=True)
class Take:
    key: str


@dataclass
class Window:
    until_ms: int
    used: int = 0


@dataclass
class Limits:
    windows: dict[str, Window] = field(default_factory=dict)


def apply(limits: Limits, command: Take, context: ApplyContext) -> bool:
    window = limits.windows.get(command.key)
    if window is None or window.until_ms <= context.elapsed_ms:
        window = limits.windows[command.key] = Window(context.elapsed_ms + 60_000)
    allowed = window.used < 10
    if allowed:
        window.used += 1
    return allowed


limiter = Application(lambda: FunctionStateMachine(Limits(), apply), types=declare_raft_types(Take, bool))
