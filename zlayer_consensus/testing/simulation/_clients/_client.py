"""A simulated client, which chooses requests and nodes, waits for responses, and retries."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple, Protocol

from twisted.internet.defer import Deferred, fail

from ....errors import CommandTooNew, UnknownCall
from .._base._context import Context
from .._base._time import Timer
from .._machines._cluster import SimulatedCluster
from .._machines._host import Host, Process
from .._plans._actions import Action, Propose, Read

_OLD = 6
"""How many finished commands of its session a client remembers, to send them again."""
_FOCUS_BOUND = 4
"""How many more operations a client may have in flight while it has a :class:`Focus`."""


class Focus(NamedTuple):
    """A node to which a client sends all requests; see :meth:`Workload.focus`."""

    host: Host
    until: float
    stale: bool
    repeats: bool


class Task:
    """One operation of a client, with all its attempts.

    :param client: the client.
    :param action: the request; None to register a session, or for a barrier.
    :param name: the name under which the report counts it.
    :param tries: how many attempts are left.
    """

    __slots__ = (
        "action", "attempt", "barrier", "client", "first", "floor", "handles", "name", "over", "raw", "refused",
        "sent", "sequence", "session", "stale", "tries",
    )  # fmt: skip

    def __init__(self, client: Client, action: Action | None, name: str, tries: int) -> None:
        self.client = client
        self.action = action
        self.name = name
        self.tries = tries
        self.raw = b""
        """The encoded command."""
        self.session = self.sequence = 0
        self.floor = 0
        """The highest index that any client knew of when the operation began."""
        self.handles: Any = None
        """Its operations in the history."""
        self.attempt: Attempt | None = None
        """The attempt whose response the client is waiting for."""
        self.sent = self.refused = 0
        """How many attempts there were, and how many certainly had no effect."""
        self.over = ""
        """The outcome for the client: ``ok``, ``failed`` or ``unknown``; empty while it is in progress."""
        self.first: Any = None
        """Index and encoded outcome of its command, from the first node that responded."""
        self.barrier = False
        self.stale = False
        """Whether it is a read that need not be linearizable."""

    @property
    def effect(self) -> bool:
        """Whether it may change the state. Operations without an effect can be repeated at any time."""
        return self.raw != b""

    @property
    def is_retried(self) -> bool:
        """Whether the node repeats it in a session of its own."""
        return self.client.lets_node_retry and self.effect and not self.session

    def send(self, process: Process, timeout: float | None, forward: bool | None, style: float) -> Deferred[Any]:
        """Send the request to a node.

        :param timeout: the timeout in seconds that the node is given; None for its default.
        :param forward: whether the node may forward the request; None for its default.
        :param style: a number in [0, 1) that decides between equivalent calls.
        """
        action = self.action
        node = process.node
        if isinstance(action, Propose):
            try:
                command = process.own_command(action.request)
            except (CommandTooNew, UnknownCall):
                return fail()
            propose = node.propose_with_index if style < 0.7 else node.propose
            return propose(
                command,
                session=self.session,
                sequence=self.sequence,
                timeout=timeout,
                forward=forward,
                frees_space=action.frees_space,
                retry=self.is_retried,
            )
        if isinstance(action, Read):
            return process.read(action.read, timeout, forward, stale=self.stale)
        if self.barrier:
            return node.ensure_linearizable(timeout=timeout, forward=forward)
        return node.register_session(timeout=timeout, forward=forward)


class Attempt:
    """One call to one node, for one task or for several at once."""

    __slots__ = ("ask", "cancelled", "deadline", "moment", "open", "process", "since_ms", "tasks", "timer")

    def __init__(self, tasks: list[Task], process: Process) -> None:
        self.tasks = tasks
        self.process = process
        self.ask: tuple[float | None, bool | None, float] = (None, None, 0.0)
        """Timeout, forward and style: see :meth:`Task.send`."""
        self.deadline = 0.0
        """The time by which the node must respond, on the clock of its process."""
        self.moment = 0
        """The value of :attr:`Evidence.moment` when the request arrived."""
        self.since_ms = 0.0
        """The cluster's working time in milliseconds when the request arrived."""
        self.open = 0
        """How many Deferreds have not fired."""
        self.cancelled: list[Task] = []
        """The tasks whose Deferreds the client has cancelled."""
        self.timer: Timer | None = None
        """Fires when the client stops waiting."""


class Tracker(Protocol):
    """Tracks the requests of all clients."""

    def begin(self, task: Task, *, misuse: bool = False) -> None:
        """Record that a client starts a task.

        :param misuse: whether the command reuses a sequence number, and so must never be executed.
        """

    def deliver(self, attempt: Attempt) -> None:
        """Deliver a request to a node. Called inside the node's process."""

    def end(self, task: Task, kind: str, code: str) -> None:
        """Record that a client gives up on a task.

        :param kind: ``failed``, if it certainly did nothing, or ``unknown``.
        """


class Client:
    """One client, or several that share a connection: up to ``bound`` tasks are in flight at a time.

    :param number: its number, starting at 1.
    :param cluster: the nodes that it can ask.
    :param tracker: receives every request, and reports the response to :meth:`on_response`.
    :param actions: ``actions(random, number)`` returns the next action.
    :param encode: encodes a command.
    """

    def __init__(
        self,
        number: int,
        context: Context,
        cluster: SimulatedCluster,
        tracker: Tracker,
        actions: Callable[[Random, int], Action],
        encode: Callable[[Any], bytes],
    ) -> None:
        self.number = number
        self._context = context
        self._cluster = cluster
        self._tracker = tracker
        self._actions = actions
        self._encode = encode
        self.random = random = Random(f"{context.plan.seed} client {number}")
        choice = random.choice
        self.bound = choice((1, 2, 4, 8, 8))
        self.uses_session = random.random() < 0.3
        self.response_timeout = choice((0.3, 1.2, 1.2, 3.0))
        """How long it waits for a response, as a multiple of the node's default timeout."""
        self.timeout = choice((None, None, 0.4, 2.0))
        """The timeout that it gives to a node, in the same unit."""
        self.forward = choice((None, None, None, True, False))
        self.sticky = random.random() < 0.8
        """Whether it prefers the node that served it last, and follows leader hints."""
        self.batch = choice((0.0, 0.1, 0.5, 0.5))
        """The probability that it sends several requests at once."""
        self.ignores_window = random.random() < 0.1
        """Whether it exceeds the window of its session."""
        self.response_loss = choice((0.0, 0.0, 0.05))
        """The probability that it loses a response."""
        self.lets_node_retry = Random(f"{context.plan.seed} retries {number}").random() < 0.85
        """Whether it keeps the default ``retry=True``, if it has no session."""
        self.cancels = 0.0
        """The probability that it cancels a call, unless the response comes first."""
        self.home: Host | None = None
        self.focus: Focus | None = None
        self.session = 0
        self.sequence = 0
        self.registering = False
        self.in_flight: dict[Task, None] = {}
        self.old: list[Task] = []
        self._window = context.config.session_window

    # Requests

    def tick(self) -> None:
        """Start the next operation, unless too many are in flight."""
        if self.focus is not None and self.focus.until <= self._context.timeline.now:
            self.focus = None
        if self.focus is not None and self.focus.repeats:
            self._repeat()
        if len(self.in_flight) >= self.bound + (_FOCUS_BOUND if self.focus else 0):
            return
        if self.uses_session and not self.session:
            if not self.registering:
                self.registering = True
                self._begin([Task(self, None, "register", 3)])
            return
        random = self.random
        if self.uses_session and self.old and random.random() < 0.15:
            self._ask_again(random.choice(self.old))
        elif random.random() < 0.03:
            task = Task(self, None, "barrier", 3)
            task.barrier = True
            self._begin([task])
        else:
            count = 1
            if random.random() < self.batch and self.bound > 1:
                count = min(random.randint(2, 5), max(1, self.bound - len(self.in_flight)))
            tasks = [each for _ in range(count) if (each := self._next()) is not None]
            if tasks:
                self._begin(tasks)

    def burst(self, process: Process, count: int) -> None:
        """Make many calls at one node in the same turn of its reactor, and repeat none of them."""
        tasks = [each for _ in range(count) if (each := self._next()) is not None]
        for task in tasks:
            task.tries = 1
            self.in_flight[task] = None
            self._tracker.begin(task)
        self._send(tasks, process)

    def patience(self) -> float | None:
        """Draw after how many seconds it cancels a call; None if it does not."""
        if not self.cancels or self.random.random() >= self.cancels:
            return None
        # A call may still be queued, be on its way to the leader or the disks, or wait for an election.
        knobs = self._context.knobs
        round_trip = 2 * knobs.delay[1] + knobs.disk_latency
        longest = self.random.choice((0.0, round_trip, 3 * round_trip, knobs.config.election_timeout_max))
        return self.random.uniform(0.0, longest)

    def _next(self) -> Task | None:
        action = self._actions(self.random, self.number)
        task = Task(self, action, action.name, self.random.choice((1, 2, 4)))
        if isinstance(action, Read):
            if self.focus is not None and self.focus.stale:
                task.stale = True
                task.name = "stale read"
            return task
        task.raw = self._encode(action.request)
        if self.uses_session:
            lowest = min((each.sequence for each in self.in_flight if each.session == self.session), default=0)
            if lowest and self.sequence + 1 - lowest >= self._window and not self.ignores_window:
                return None
            self.sequence += 1
            task.session = self.session
            task.sequence = self.sequence
        return task

    def _begin(self, tasks: list[Task]) -> None:
        for task in tasks:
            self.in_flight[task] = None
            self._tracker.begin(task)
        self._try(tasks)

    def _repeat(self) -> None:
        """Send a command of a session again, without waiting for the response to its last attempt."""
        if waiting := [task for task in self.in_flight if task.session and task.attempt is not None]:
            task = self.random.choice(waiting)
            task.attempt = None
            self._try([task])

    def _ask_again(self, old: Task) -> None:
        """Repeat a finished command, which must have the same result, or misuse its sequence for another command."""
        host = self._choose()
        if host is None or host.process is None:
            return
        if self.random.random() < 0.2:
            other = self._next()
            if other is None or not other.effect or other.raw == old.raw:
                return
            other.name = "misuse"
            other.tries = 1
            other.session = old.session
            other.sequence = old.sequence
            self.in_flight[other] = None
            self._tracker.begin(other, misuse=True)
            self._send([other], host.process)
        else:
            self._send([old], host.process)

    # Nodes

    def _choose(self) -> Host | None:
        if self.focus is not None:
            return self.focus.host
        old = self._cluster.leaders()[1:]
        if old and self.random.random() < 0.3:
            return self.random.choice(old)  # a former leader that may not know of its successor yet
        home = self.home
        if self.sticky and home is not None and home.process is not None and self.random.random() < 0.9:
            return home
        return self._cluster.any_host(self.random, alive=True)

    def _try(self, tasks: list[Task]) -> None:
        host = self._choose()
        if host is None or host.process is None:
            for task in tasks:
                self._retry_or_give_up(task, "unreachable")
            return
        self.home = host
        self._send(tasks, host.process)

    def _send(self, tasks: list[Task], process: Process) -> None:
        random = self.random
        usual = self._context.config.effective_proposal_timeout
        attempt = Attempt(tasks, process)
        forward = self.forward if random.random() < 0.9 else None
        timeout = None if self.timeout is None else self.timeout * usual
        attempt.ask = (timeout, forward, random.random())
        attempt.timer = self._context.timeline.later(self.response_timeout * usual, self._timed_out, attempt)
        for task in tasks:
            task.sent += 1
            if not task.over:
                task.attempt = attempt
        process.clock.enter(self._tracker.deliver, attempt)

    # Responses

    def on_response(self, task: Task, attempt: Attempt, kind: str, code: str, leader: int | None) -> bool:
        """Handle a response; return whether it is a successful result that the client was still waiting for.

        :param kind: ``ok``, ``refused`` or ``unknown``.
        :param code: the code of the error, if there was one.
        :param leader: the leader that the error names, if it does.
        """
        if task.over or task.attempt is not attempt:
            return False
        if self.response_loss and self.random.random() < self.response_loss:
            return False
        task.attempt = None
        if leader is not None:
            self.home = self._cluster.hosts.get(leader)
        elif kind != "ok":
            self.home = None
        if kind == "ok":
            return True
        if code == "session_expired" and task.session == self.session:
            self.session = 0
        if code in ("session_sequence_stale", "result_unavailable"):
            task.tries = 0
        if kind == "refused" or task.session or not task.effect:
            self._retry_or_give_up(task, code)
        else:
            self._give_up(task, code)
        return False

    def _timed_out(self, attempt: Attempt) -> None:
        """Stop waiting for a response, because the client's timeout has expired."""
        for task in attempt.tasks:
            if task.attempt is attempt and not task.over:
                task.attempt = None
                self.home = None
                if task.session or not task.effect:
                    self._retry_or_give_up(task, "impatient")
                else:
                    self._give_up(task, "impatient")

    def _retry_or_give_up(self, task: Task, code: str) -> None:
        """Retry after a delay, possibly at another node, or give up if no attempts are left."""
        task.tries -= 1
        if task.tries <= 0 or self._context.is_converging or code == "session_expired":
            self._give_up(task, code)
        else:
            delay = self.random.expovariate(1.0) * self._context.config.election_timeout_min * 0.3
            self._context.timeline.later(delay, self._try_again, task)

    def _try_again(self, task: Task) -> None:
        if self._context.is_converging:
            self._give_up(task, "stopped")
        else:
            self._try([task])

    def _give_up(self, task: Task, code: str) -> None:
        kind = "failed" if task.refused == task.sent or not task.effect else "unknown"
        self._tracker.end(task, kind, code)

    def ended(self, task: Task) -> None:
        """Remove a finished task."""
        del self.in_flight[task]
        if task.name == "register":
            self.registering = False
        elif task.session and task.over == "ok":
            self.old.append(task)
            del self.old[:-_OLD]

    def registered(self, session: int) -> None:
        """Switch to a newly registered session."""
        self.session = session
        self.sequence = 0
