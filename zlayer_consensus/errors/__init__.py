"""All errors of this package, each with the exit code of a command that it stops.

- ``_exit_codes``: those codes.
- ``_frozen``: lets a refusal of a frozen class pass a context manager.

To add an error:

1. Add its class to its family in this file, with a ``code``. :class:`ConsensusError` explains what else it may have to
   declare. Store each parameter of the constructor as an attribute of the same name.
2. Run ``python -m tests.interface.test_errors``. It adds the error to ``docs/reference/errors.rst``.
3. Add it to ``docs/reference/public-names.rst`` and run ``python -m tests.project.test_list_of_names``, or add it to
   ``_PRIVATE`` below.

The HTTP interface, the protocol between nodes, the commands and the simulator need no change: they read the
declarations. ``tests/interface/test_errors.py`` checks that the codes are unique, and what is said below about the
declarations.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import wraps
from typing import TYPE_CHECKING, Any, ClassVar, Final

from .._values import field_names_in
from .._values.sizes import bounded_str, short_str
from ._exit_codes import ExitCode
from ._frozen import thaw as thaw

NO_CLUSTER_YET: Final = "none yet"
"""What a node without a cluster expects in a :class:`ClusterMismatch`."""
UNAUTHENTICATED: Final = "unauthenticated"
"""The ``refusal`` of a :class:`PeerRefused` if the request has neither a member's certificate nor the token."""
STATE_DIFFERS: Final = "its state differs from that of a majority of the voters"
"""Why a node stands aside."""
HAS_EXCLUDED: Final = "__has_excluded__"
"""Marks a refusal that held a field which pydantic excludes when it was raised.

The mark is sent as a detail, and is an attribute of a :class:`DomainError`. It has to be an identifier: version 0.11
then ignores it, like the field of a newer release, and builds the refusal's class."""
_NOT_NOW = "the command was not executed now, and whether an earlier attempt executed it is no longer known"


def last_resort(index: int) -> str:
    """Return the advice for an entry that perhaps no member can apply."""
    return f"if no member can apply it, back up a data directory, and use zconsensus restore --before {index}"


def exit_code_for(error: BaseException) -> ExitCode:
    """Return the exit code for a process that stops because of ``error``. An unexpected error is a defect."""
    if isinstance(error, ConsensusError):
        return error.exit_code
    return ExitCode.DISK_FAILED if isinstance(error, OSError) else ExitCode.BROKEN_INVARIANT


class ConsensusError(Exception):
    """Base class of every error that this package raises on purpose.

    Each is in one of four families, which says what to do next; see :doc:`/reference/errors`. A few temporary errors
    are operational, too. The text of an error is one human-readable sentence. Its attributes are the parameters of its
    constructor.
    """

    code: ClassVar[str]
    """Identifies the error in HTTP bodies and between nodes. It never changes."""
    http_status: ClassVar[int]
    """The status of the client interface's response. With 429 and 503, it asks the client to try again later. 504 is
    for :class:`OutcomeUnknown` alone."""
    may_have_happened: ClassVar[bool]
    """Whether this attempt may have been executed, or may still be. That includes a command that has refused. False
    says nothing about earlier attempts. The family is the better guide to what a program should do."""
    travels: ClassVar[bool]
    """Whether a follower that forwards an operation gets this error from the leader as it is. It gets any other error
    as :class:`OutcomeUnknown`. It must be true for any error that a client's operation can fail with, so that the
    client gets the same error at every node; the simulator fails otherwise. The attributes must be plain values."""
    exit_code: ClassVar[ExitCode]
    """The exit code of a node or a command that stops because of this error."""

    peer_status: ClassVar[int | None] = None
    """The HTTP status with which a node refuses a request of another node, before it has done anything. None if the
    error never does that: the caller then gets an internal error, and has to assume that the request was executed. The
    parameters must be of type ``int`` or ``str``."""
    advice: ClassVar[str] = ""
    """What an operator can do when this error stops a node, if the text does not say so."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        declarations = ("code", "http_status", "may_have_happened", "travels", "exit_code")
        missing = [name for name in declarations if not hasattr(cls, name)]
        if missing:
            raise TypeError(f"{cls.__name__} does not declare {', '.join(missing)}")

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, pickle and copy would pass the text to the constructor.
        state: Any = object.__getstate__(self)
        in_dict, in_slots = state if isinstance(state, tuple) else (state, {})
        return _restored, (type(self), {"args": self.args, **(in_dict or {}), **in_slots})

    def attributes(self) -> dict[str, Any]:
        """Return the attributes as plain values, for JSON and CBOR bodies."""
        return {name: value for name, value in vars(self).items() if not name.startswith("_")}


def _restored(kind: type[ConsensusError], attributes: dict[str, Any]) -> ConsensusError:
    error = kind.__new__(kind)
    for name, value in attributes.items():
        object.__setattr__(error, name, value)  # the __setstate__ of an attrs class would set only its fields
    return error


def error_classes() -> list[type[ConsensusError]]:
    """Return all error classes of this module, except :class:`ConsensusError` and the families."""
    classes = [each for each in globals().values() if isinstance(each, type) and issubclass(each, ConsensusError)]
    return [each for each in classes if each not in (ConsensusError, *FAMILIES)]


# Try again


class TemporaryError(ConsensusError):
    """Try again later. The call has done nothing, and the same call may then succeed at the same node or client."""

    code = "temporary"
    http_status = 503
    may_have_happened = False
    travels = True
    exit_code = ExitCode.UNAVAILABLE


class NotLeader(TemporaryError):
    """This node is not the leader, and has not passed the call on. The code is ``no_leader`` if it knows of none."""

    code = "not_leader"
    http_status = 421

    def __init__(self, leader_id: int | None = None, leader_address: str = "", leader_client_address: str = "") -> None:
        where = "no leader is known" if leader_id is None else _leads(leader_id, leader_address)
        super().__init__(f"this node is not the leader; {where}")
        self.leader_id = leader_id
        self.leader_address = leader_address
        self.leader_client_address = leader_client_address


def _leads(leader_id: int, address: str) -> str:
    """Say who leads. A node that is being added hears from the leader before it knows that node's address."""
    return f"node {leader_id} at {address} leads" if address else f"node {leader_id} leads"


class StandsAside(NotLeader):
    """This node shows its state to nobody, because it differs from a majority's; see :ref:`standing-aside`.

    Only callers in the node's own process get this class. Its clients get a :class:`NotLeader` with the same reason.
    """

    code = "stands_aside"

    def __init__(self, leader_id: int | None = None, leader_address: str = "", leader_client_address: str = "") -> None:
        super().__init__(leader_id, leader_address, leader_client_address)
        way_out = "ask another member" if leader_id is None else _leads(leader_id, leader_address)
        self.args = (f"this node stands aside, because {STATE_DIFFERS}; {way_out}",)


class DeadlineExceeded(TemporaryError):
    """A read, a wait, or a command that was not proposed yet did not finish in time."""

    code = "deadline_exceeded"

    def __init__(self, operation: str, seconds: float) -> None:
        super().__init__(f"{operation} did not finish within {round(seconds, 3):g} s")
        self.operation = operation
        self.seconds = seconds


class Overloaded(TemporaryError):
    """A bounded queue is full. Try again later."""

    code = "overloaded"
    http_status = 429
    peer_status = 429

    def __init__(self, queue: str, limit: int) -> None:
        super().__init__(f"the queue of {queue} is full (limit {limit})")
        self.queue = queue
        self.limit = limit


class OutOfOrder(TemporaryError):
    """A later command of the same node has taken effect first, so this one never will."""

    code = "out_of_order"

    def __init__(self, session: int, sequence: int) -> None:
        super().__init__(f"call {sequence} of session {session} was refused, because a later one has overtaken it")
        self.session = session
        self.sequence = sequence


class ClusterUnreachable(TemporaryError):
    """None of the members that a client knows can be reached. The request has changed nothing.

    :param reasons: the reason for each address.
    """

    code = "cluster_unreachable"
    travels = False

    def __init__(self, reasons: dict[str, str]) -> None:
        super().__init__("no member responds: " + "; ".join(f"{each}: {why}" for each, why in reasons.items()))
        self.reasons = reasons


class TransferInProgress(TemporaryError):
    """Leadership is being transferred. Try again."""

    code = "transfer_in_progress"

    def __init__(self, target: int) -> None:
        super().__init__(f"leadership is being transferred to node {target}")
        self.target = target


class TransferFailed(TemporaryError):
    """Leadership was not transferred to the target. The old leader may have stepped down nevertheless."""

    code = "transfer_failed"
    http_status = 409

    def __init__(self, target: int, reason: str) -> None:
        to = f" to node {target}" if target else ""
        super().__init__(f"leadership was not transferred{to}: {reason}")
        self.target = target
        self.reason = reason


class CommandTooNew(TemporaryError):
    """The command requires an upgrade: not all members are known to understand it yet.

    :param reason: what is missing.
    """

    code = "command_too_new"
    http_status = 409

    def __init__(self, reason: str) -> None:
        super().__init__(f"the cluster cannot execute this command yet: {reason}")
        self.reason = reason


# Correct the call


class RejectedError(ConsensusError):
    """Correct the call, or tell its user. It was refused, and repeating it as it is will not help."""

    code = "rejected"
    http_status = 409
    may_have_happened = False
    travels = True
    exit_code = ExitCode.UNAVAILABLE


def _as_text(value: object) -> str:
    """Return an argument of a refusal as text. An exception here would stop every member."""
    try:
        return bounded_str(value)
    except ValueError:  # Python refuses to print an integer with thousands of digits
        return f"(a value of type {type(value).__name__} that cannot be shown)"


def _has_parts(value: object) -> bool:
    """Return whether a value is a record or a container."""
    if value is None or isinstance(value, str):
        return False
    return isinstance(value, (list, tuple, dict, set, frozenset)) or field_names_in(value) is not None


class DomainError(RejectedError):
    """The application refused a committed command.

    A command raises it, or a subclass. The refusal is replicated, like any other result. Over HTTP, ``code`` is the
    reason.

    .. _refusal-classes:

    .. rubric:: Refusals with classes of their own

    A caller can catch a subclass by its class, and read its fields. The reason of a subclass is the name of the class.
    **Declare each subclass in** ``refusals``. A subclass either takes only a message, or is a dataclass or an attrs
    class:

    >>> from dataclasses import dataclass
    >>> from zlayer_consensus import DomainError, declare_raft_types
    >>> class Closed(DomainError):
    ...     pass
    >>> @dataclass
    ... class SoldOut(DomainError):
    ...     item: str
    ...
    ...     def __str__(self):
    ...         return f"{self.item} is sold out"
    >>> types = declare_raft_types(stock.Add, refusals=SoldOut | Closed)
    >>> Closed("the shop opens at nine").reason, SoldOut("apple").details
    ('Closed', {'item': 'apple'})

    **Fields.** The fields are the refusal's details. ``details`` returns them in a new dict, so changing the dict has
    no effect. Fields are encoded like a result: each value must have exactly the type of its field, and the caller gets
    the values without a call of the constructor. Compute anything else in a ``@property``. Unlike a result, a refusal
    cannot use :ref:`conversions <conversions>`, nor have instances of a class in a set or as the keys of a dict. Apart
    from ``message``, no field can have the name of an attribute of ``DomainError``, such as ``reason``, ``details`` or
    ``code``.

    **The message** is the field ``message``, which must be a ``str``, or the result of ``__str__``, or else a list of
    the fields. Build the text from the fields alone: at the caller, ``super().__str__()`` is already the whole text.
    Calling ``super().__init__()`` in ``__post_init__`` resets the message. A class that takes only a message carries
    nothing else: its ``__slots__`` are not sent, and a class attribute ``message`` is no default for the message.

    **A refusal arrives as a plain** ``DomainError``, which ``except SoldOut`` does not match, in these cases:

    - The class is not declared, even if its base class is. While :ref:`the previous application <machine-versions>`
      runs during a deploy, it is enough that either release declares the class.
    - A field has the wrong type, the fields are too large, or the refusal has an attribute that is no field. The detail
      ``"not sent"`` then gives the cause.
    - The sender's release has renamed a field, or lacks a field that has no constant default. A note on the error then
      gives the cause; see ``failure.value.__notes__``.

    No such case stops a node. In the first two cases, each node that raises the class logs a warning once, and
    :class:`~zlayer_consensus.testing.Cluster` raises ``AssertionError``. Nodes and ``Cluster`` report in the same way a
    subclass that is given a reason, as in ``Closed("closed", "come back at nine")``; both texts become its message.

    :param reason: a machine-readable code. For a subclass, this argument is the message.
    :param message: a human-readable explanation.
    :param details: plain values; see :func:`~zlayer_consensus.declare_raft_types`. An enum arrives as its value, a
        dataclass as a dict, and any other object as a text that names its type.
    """

    code = "domain"
    may_have_happened = True
    exit_code = ExitCode.REFUSED
    _takes_reason: ClassVar[bool] = True
    """Whether the reason is an argument, and not the name of the class. A subclass does not inherit this."""
    _was_given_reason: bool = False
    """Whether a subclass was called as if it took a reason. A node reports that when the refusal is raised."""
    _in_message: tuple[object, ...] = ()
    """The records and containers that were given in place of a text. The message shows their excluded fields."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls._takes_reason = vars(cls).get("_takes_reason", False)

    def __init__(self, reason: str = "", message: str | None = None, details: dict[str, Any] | None = None) -> None:
        given = tuple(each for each in (reason, message) if _has_parts(each))
        if given:
            self._in_message = given

        if not self._takes_reason:
            first = _as_text(reason)
            reason = type(self).__name__
            if message is None:
                message = first
            elif first not in ("", reason):
                # Logs from before 0.10 have commands that raise Gone("sold_out", "no seat"), which was right then. An
                # exception here would stop every member that replays one.
                self._was_given_reason = True
                message = f"{first}: {_as_text(message)}"

        super().__init__(message or reason)
        self.reason = reason
        self.message = message or ""
        if isinstance(details, dict) and HAS_EXCLUDED in details:
            vars(self)[HAS_EXCLUDED] = True
            details = {key: value for key, value in details.items() if key != HAS_EXCLUDED}
        if details or field_names_in(self) is None:
            self.details = details or {}

    if not TYPE_CHECKING:  # a type checker would take any misspelled field for an attribute, and any argument

        @wraps(__init__, assigned=())  # so that the class keeps its signature
        def __new__(cls, *arguments: Any, **keywords: Any) -> DomainError:
            thaw(cls)  # a decorator freezes a class only after __init_subclass__
            return super().__new__(cls, *arguments, **keywords)

        def __getattr__(self, name: str) -> Any:
            # A generated constructor does not call the one above. These cannot be properties, because dataclasses would
            # take the property for the default of a field with its name.
            if name == "reason":
                return type(self).__name__
            if name == "message":
                has_only_arguments = self.args and field_names_in(self) is None
                if has_only_arguments or _has_own_text(self):
                    return bounded_str(self)
                return _listed_fields(self)
            if name == "details":
                return {each: getattr(self, each) for each in field_names_in(self) or () if each != "message"}
            return super().__getattribute__(name)  # raises the usual error

    def __str__(self) -> str:
        if self.args or _has_own_text(self):
            return super().__str__()
        return bounded_str(self.message or self.reason)  # a refusal that is decoded from a result has no arguments

    def attributes(self) -> dict[str, Any]:
        """Return the reason, the message and the details."""
        return {"reason": self.reason, "message": self.message, "details": self.details}


def _listed_fields(error: DomainError) -> str:
    """Return the message of a refusal that has only its fields."""
    listed = ", ".join(f"{name}={short_str(getattr(error, name))}" for name in field_names_in(error) or ())
    return f"{type(error).__name__}: {listed}" if listed else ""


def _has_own_text(error: DomainError) -> bool:
    return type(error).__str__ is not DomainError.__str__


class CommandRefused(DomainError):
    """``check_command`` or ``check_client`` refused the command, which did not get into the log.

    It has the attributes of the :class:`DomainError` that the function raised. It is not a result of the command: an
    earlier attempt with an unknown outcome may still be applied.
    """

    code = "command_refused"
    may_have_happened = False
    _takes_reason = True


class RequestRefused(RejectedError):
    """A node refused a client's request, which has changed nothing.

    :param reason: the code in the response, such as ``forbidden`` or ``compacted``; see :doc:`/reference/http-api`.
    :param message: the node's human-readable explanation.
    :param details: further values in the response, such as ``field`` or ``limit``.
    """

    code = "request_refused"
    http_status = 400
    travels = False

    def __init__(self, reason: str, message: str, details: dict[str, Any] | None = None) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message
        self.details = details or {}


class ConversionError(RejectedError, ValueError):
    """A request, a response or a state does not have the type that the application declared, or cannot be encoded.

    :param what: ``request``, ``response`` or ``state``.
    :param type_name: the declared type.
    :param problem: where in the value the problem is, and what it is.
    """

    code = "conversion"
    http_status = 400
    exit_code = ExitCode.APPLICATION_FAILED
    advice = "make the declared types accept the saved state, then start again"

    def __init__(self, what: str, type_name: str, problem: str) -> None:
        super().__init__(f"the {what} does not convert as {type_name}: {problem}")
        self.what = what
        self.type_name = type_name
        self.problem = problem
        self._is_too_large = False


def too_large(what: str, type_name: str, problem: str) -> ConversionError:
    """Return the error for a value that cannot be converted only because it has too many bytes or items."""
    error = ConversionError(what, type_name, problem)
    error._is_too_large = True
    return error


def is_too_large(error: BaseException) -> bool:
    """Return whether :func:`too_large` has made an error in this process."""
    return isinstance(error, ConversionError) and error._is_too_large


# This one belongs to replicated classes.
class UnknownCall(RejectedError):
    """The cluster's release lacks the call, or cannot take its arguments. In JSON, the first is ``unknown_method``.

    This call has done nothing. An earlier attempt with an unknown outcome may have been run by another release.

    :param method: the name of the call.
    :param problem: what does not fit.
    """

    code = "unknown_call"
    http_status = 400
    exit_code = ExitCode.OUTDATED

    def __init__(self, method: str, problem: str) -> None:
        super().__init__(f"the cluster's release of the application does not know this call of {method}: {problem}")
        self.method = method
        self.problem = problem


class ProposalTooLarge(RejectedError):
    """The encoded request is larger than ``max_proposal_bytes``."""

    code = "proposal_too_large"
    http_status = 413
    peer_status = 413

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"the proposal has {size} bytes, the limit is {limit}")
        self.size = size
        self.limit = limit


class MembershipRefused(RejectedError):
    """A change of the members, or the creation of a cluster, was refused; ``reason`` says why.

    ``reason`` is one of ``in_progress``, ``not_ready`` (no entry of this term is committed yet), ``unknown_member``,
    ``duplicate``, ``tombstoned``, ``not_caught_up`` (the node is a learner now), ``empty``, ``quorum_at_risk``,
    ``unreachable`` (the node does not respond), ``wrong_node`` (another node responds), ``wrong_address`` (the node
    responds, but other nodes or clients would not find it at that address), ``too_old`` (the node's version lacks a
    feature level of the cluster), ``exists`` (the cluster was bootstrapped before), ``invalid``.
    """

    code = "membership_refused"

    def __init__(self, reason: str, detail: str) -> None:
        super().__init__(f"membership change refused ({reason}): {detail}")
        self.reason = reason
        self.detail = detail


class SessionSequenceReused(RejectedError):
    """The session has used the sequence for another command, which may be an earlier attempt in another encoding."""

    code = "session_sequence_reused"

    def __init__(self, session: int, sequence: int) -> None:
        super().__init__(f"session {session}: sequence {sequence} was used for another command; this one is refused")
        self.session = session
        self.sequence = sequence


class ClientClosed(RejectedError):
    """The client was closed before or during the call. The request has changed nothing."""

    code = "client_closed"
    http_status = 503
    travels = False

    def __init__(self) -> None:
        super().__init__("the client was closed")


# Find out what happened


class IndeterminateError(ConsensusError):
    """Find out what happened, usually by a query. The call, or an earlier attempt at it, may have taken effect."""

    code = "indeterminate"
    http_status = 500
    may_have_happened = True
    travels = True
    exit_code = ExitCode.UNAVAILABLE


class OutcomeUnknown(IndeterminateError):
    """The operation may have taken effect, or may still do so. Retry it only in a session, or if it is idempotent."""

    code = "outcome_unknown"
    http_status = 504

    def __init__(self, reason: str) -> None:
        super().__init__(f"the outcome is unknown: {reason}")
        self.reason = reason


class ResultUnavailable(IndeterminateError):
    """The command was executed, but its result cannot be returned. Do not propose it again.

    :param index: the index of the command's entry.
    :param problem: the path and the type of the value that cannot be converted.
    """

    code = "result_unavailable"

    def __init__(self, index: int, problem: str) -> None:
        super().__init__(f"the command was executed at entry {index}, but its result cannot be returned: {problem}")
        self.index = index
        self.problem = problem


class SessionExpired(IndeterminateError):
    """The session is unknown or has expired, and its replies are gone. Read before you write again."""

    code = "session_expired"
    http_status = 409
    may_have_happened = False

    def __init__(self, session: int) -> None:
        super().__init__(f"session {session} is unknown or has expired; {_NOT_NOW}")
        self.session = session


class SessionSequenceStale(IndeterminateError):
    """The sequence is older than the session's window. An earlier attempt may have succeeded; its reply is not kept."""

    code = "session_sequence_stale"
    http_status = 409
    may_have_happened = False

    def __init__(self, session: int, sequence: int, oldest: int) -> None:
        super().__init__(f"session {session}: the window starts at sequence {oldest}, after {sequence}; {_NOT_NOW}")
        self.session = session
        self.sequence = sequence
        self.oldest = oldest


class InternalError(IndeterminateError):
    """A node failed on a request because of a defect. The node's log has the details."""

    code = "internal"
    travels = False
    exit_code = ExitCode.BROKEN_INVARIANT

    def __init__(self) -> None:
        super().__init__("the request failed because of a defect; the node's log says more")


class PeerUnreachable(IndeterminateError):
    """Another node gave no usable reply. If ``sent`` is false, it certainly did not execute the request.

    ``refused`` is true if the connection was refused, or closed before the reply, as happens when the peer's process
    has ended. It is false after a timeout, a TLS alert or an error reply.
    """

    code = "peer_unreachable"
    http_status = 502

    def __init__(self, address: str, reason: str, sent: bool, refused: bool = False) -> None:
        super().__init__(f"no reply from {address}: {reason}")
        self.address = address
        self.reason = reason
        self.sent = sent
        self.refused = refused


# Call an operator


class OperationalError(ConsensusError):
    """Call an operator. The application's code, a configuration, a disk or a member has to be fixed."""

    code = "operational"
    http_status = 503
    may_have_happened = False
    travels = False
    exit_code = ExitCode.UNAVAILABLE


class CallFailed(OperationalError):
    """A call has raised an exception that is no :class:`DomainError`: the application has a bug.

    The call has changed nothing. For a state machine, it is a query: such an exception in ``apply`` stops the node.

    :param exception: the name of the exception's type.
    :param text: its text, shortened.
    """

    code = "call_failed"
    http_status = 500
    exit_code = ExitCode.APPLICATION_FAILED

    def __init__(self, exception: str, text: str) -> None:
        super().__init__(f"the call has failed with {exception}" + (f": {text}" if text else ""))
        self.exception = exception
        self.text = text


def restore_call_failed(error: ConsensusError) -> ConsensusError:
    """Return a :class:`CallFailed` for the form in which it is sent and kept, and any other error as it is.

    The result of a command that has failed is a :class:`DomainError` with the reason ``call_failed``, and the details
    ``exception`` and ``text``. With other details, it is a refusal for which the application has chosen that reason.
    """
    if not isinstance(error, DomainError) or isinstance(error, CommandRefused):
        return error
    if error.reason == CallFailed.code and error.details.keys() == {"exception", "text"}:
        return CallFailed(str(error.details["exception"]), str(error.details["text"]))
    return error


class OutOfSpace(TemporaryError, OperationalError):
    """The disks of ``nodes`` are full. Only reads, and commands that free space, are accepted.

    A command that frees space is proposed with ``frees_space=True``. Writes resume automatically once there is
    space again.

    :param missing: bytes that the leader's own disk needs; 0 if it has enough.
    """

    code = "out_of_space"
    http_status = 507

    def __init__(self, nodes: Sequence[int], missing: int = 0) -> None:
        leader = f" (the leader needs {missing:,} more bytes)" if missing else ""
        super().__init__(
            f"no space left on the disks of nodes {', '.join(map(str, nodes))}{leader}; delete data and compact, or "
            "free space there: writes resume a few seconds later. The status of each node shows how much it needs"
        )
        self.nodes = tuple(nodes)
        self.missing = missing


class QuotaExceeded(TemporaryError, OperationalError):
    """The state has reached its quota. Reads, and commands that do not add to the state, are still accepted.

    :param size: the size of the state, in bytes.
    :param limit: the leader's quota, in bytes.
    """

    code = "quota_exceeded"
    http_status = 507

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(
            f"the state takes {size:,} bytes, and its quota is {limit:,}; delete data, or raise quota_bytes"
        )
        self.size = size
        self.limit = limit


class SnapshotFailed(OperationalError):
    """The application could not save its state as of entry ``index``. The node keeps running, and keeps its log.

    :param problem: the path of the value that cannot be converted, or what the application raised.
    """

    code = "snapshot_failed"
    http_status = 500
    exit_code = ExitCode.APPLICATION_FAILED

    def __init__(self, index: int, problem: str) -> None:
        super().__init__(f"the state after entry {index} cannot be saved: {problem}")
        self.index = index
        self.problem = problem


class SnapshotLoadFailed(OperationalError):
    """The state machine's ``restore`` has failed, although no damage was found in the snapshot. The node stops.

    :param index: the index of the last entry that the snapshot covers.
    :param problem: what ``restore`` raised, or how it broke its contract.
    """

    code = "snapshot_load_failed"
    exit_code = ExitCode.APPLICATION_FAILED
    advice = "no damage was found in the snapshot, so leave the data as it is: fix the application, then start again"

    def __init__(self, index: int, problem: str) -> None:
        super().__init__(f"the state machine's restore has failed on the snapshot after entry {index}: {problem}")
        self.index = index
        self.problem = problem


class NodeStopped(OperationalError):
    """The node is not running. ``cause`` is the error that stopped it, or None after an orderly stop.

    The text reaches clients that may not read the state, so it has only the class of an error in the application.
    """

    code = "node_stopped"
    # At the leader, a forwarded operation may have begun before the node stopped.
    travels = False
    exit_code = ExitCode.BROKEN_INVARIANT
    peer_status = 503

    def __init__(self, cause: BaseException | None = None) -> None:
        super().__init__("the node has stopped" + (f": {_public_text(cause)}" if cause else ""))
        self.cause = cause
        if isinstance(cause, BaseException):  # an error that was received has only a text
            self.__cause__ = cause

    def attributes(self) -> dict[str, Any]:
        """Return the cause as text."""
        return {"cause": _public_text(self.cause) if self.cause else None}


def _public_text(cause: object) -> str:
    """Return why a node has stopped, without what an exception of the application may say about the state."""
    is_of_application = getattr(cause, "exit_code", None) is ExitCode.APPLICATION_FAILED
    if isinstance(cause, str | ConsensusError) and not is_of_application:
        return str(cause)
    return f"{type(cause).__name__}; its log says more"


class NodeNotStarted(NodeStopped, TemporaryError):
    """The node is not running yet: ``start()`` was not called, or has not finished."""

    code = "node_not_started"

    def __init__(self) -> None:
        super().__init__()
        self.args = ("the node has not started yet: start() was not called, or has not finished",)

    def attributes(self) -> dict[str, Any]:
        """Return nothing, because there is no cause."""
        return {}


class NodeRemoved(OperationalError):
    """The node was removed from the cluster, and can never come back under this id."""

    code = "node_removed"
    travels = True
    exit_code = ExitCode.REMOVED
    peer_status = 410

    def __init__(self, node_id: int) -> None:
        super().__init__(f"node {node_id} was removed from the cluster; add it again, without data and under a new id")
        self.node_id = node_id


class VersionTooOld(OperationalError):
    """The cluster works at a later version of the application, or of zlayer-consensus, than this node supports.

    :param what: ``application version`` or ``toolkit level``.
    :param needed: the one at which the cluster works.
    :param understood: the highest that this node supports.
    """

    code = "version_too_old"
    exit_code = ExitCode.OUTDATED

    def __init__(self, what: str, needed: int, understood: int) -> None:
        super().__init__(
            f"the cluster works at {what} {needed}, and this node has {what} {understood}; "
            "start the version that the other members run"
        )
        self.what = what
        self.needed = needed
        self.understood = understood


class WrongApplication(OperationalError):
    """This node runs another application than the one that its cluster has recorded.

    :param recorded: the name of the cluster's application.
    :param running: the name of this node's.
    """

    code = "wrong_application"
    exit_code = ExitCode.CONFIGURATION

    def __init__(self, recorded: str, running: str) -> None:
        remedy = (
            "correct node.application in its configuration file. If the application was only renamed, keep its old "
            f"name: give it name={recorded!r}"
        )
        if recorded == "none":
            remedy = "a cluster without an application cannot get one, so create another, with new data directories"
        super().__init__(f"the cluster runs {recorded}, and this node runs {running}; {remedy}")
        self.recorded = recorded
        self.running = running


class ClusterTooOld(OperationalError):
    """A cluster has a running member that is too old, or its data needs a step before this version can open it.

    :param reason: which of these, and why.
    """

    code = "cluster_too_old"
    exit_code = ExitCode.OUTDATED

    def __init__(self, reason: str) -> None:
        super().__init__(f"the cluster is too old: {reason}. Its data is unchanged; see docs/operate/upgrade.rst")
        self.reason = reason


class TypesChanged(OperationalError):
    """The application's declared types differ from those that the cluster has recorded, in a way that is not allowed.

    :param version: the version of the application for which the cluster has recorded its types.
    :param changes: the differences, each with the path of its field.
    :param remedy: what to do.
    """

    code = "types_changed"
    exit_code = ExitCode.OUTDATED

    def __init__(self, version: int, changes: str, remedy: str) -> None:
        super().__init__(
            f"the application's types differ from those that the cluster has recorded for version {version}: "
            f"{changes}. {remedy}"
        )
        self.version = version
        self.changes = changes
        self.remedy = remedy


class ConfigError(OperationalError):
    """A configuration field has an invalid value."""

    code = "config"
    http_status = 400
    exit_code = ExitCode.CONFIGURATION

    def __init__(self, field: str, value: object, rule: str) -> None:
        super().__init__(f"{field} = {value!r}: {rule}")
        self.field = field
        self.value = value
        self.rule = rule


class AddressInUse(OperationalError):
    """The node cannot listen on a configured address."""

    code = "address_in_use"
    exit_code = ExitCode.ADDRESS_IN_USE

    def __init__(self, field: str, endpoint: str, cause: str) -> None:
        super().__init__(f"cannot listen on {endpoint} ({field}): {cause}")
        self.field = field
        self.endpoint = endpoint
        self.cause = cause


class BootstrapMismatch(OperationalError):
    """The data directory, or another member, contradicts the request to bootstrap a cluster."""

    code = "bootstrap_mismatch"
    exit_code = ExitCode.DATA_DIRECTORY

    def __init__(self, detail: str) -> None:
        super().__init__(f"bootstrap refused: {detail}")
        self.detail = detail


class ApplyFailed(OperationalError):
    """The application raised an unexpected exception for a committed command.

    The node stops. Its applied index has not moved, so it applies the same entry again after a restart.

    :param command: the type and size of the command. Its content may be secret.
    :param problem: what ``apply`` raised.
    """

    code = "apply_failed"
    exit_code = ExitCode.APPLICATION_FAILED

    def __init__(self, index: int, term: int, command: str, problem: str) -> None:
        super().__init__(
            f"the application cannot apply entry {index} of term {term}, {command}: {problem}; fix the application and "
            "start the node again: it then applies the entry again; zconsensus log replay shows the command, and tests "
            f"the fix; {last_resort(index)}"
        )
        self.index = index
        self.term = term
        self.command = command
        self.problem = problem


class MainFailed(OperationalError):
    """The application's ``main``, or a dependent service's start, raised an exception. The node stops, too.

    :param problem: what was raised.
    :param subject: what has failed.
    """

    code = "main_failed"
    exit_code = ExitCode.APPLICATION_FAILED

    def __init__(self, problem: str, subject: str = "the application's main") -> None:
        super().__init__(f"{subject} has failed: {problem}")
        self.problem = problem
        self.subject = subject


class InvariantBroken(OperationalError):
    """The node found a state that must never occur, and stops."""

    code = "invariant_broken"
    exit_code = ExitCode.BROKEN_INVARIANT

    def __init__(self, what: str) -> None:
        super().__init__(f"broken invariant: {what}")
        self.what = what


class StateDiverged(InvariantBroken):
    """After the same entry, this node's state differs from that of a majority of the voters.

    :param index: the index of that entry.
    :param own, agreed: the digests of this node's state and of the majority's, in hexadecimal.
    """

    code = "state_diverged"
    advice = "keep its data directory and its log, replace it by a new node under a new id, and report it"

    def __init__(self, index: int, own: bytes, agreed: bytes) -> None:
        super().__init__(f"after entry {index} the state has the digest {own.hex()}, and a majority's {agreed.hex()}")
        self.index = index
        self.own = own.hex()
        self.agreed = agreed.hex()


class ReplayDiverged(OperationalError):
    """At its start, the node has computed another state from its log than all voters had after the same entry.

    The node stops. It has served no read, and has not saved that state.

    :param index: the index of that entry.
    :param own, recorded: the digest of this node's state, and the one in the log, in hexadecimal. ``own`` is empty if
        the state could not be hashed.
    """

    code = "replay_diverged"
    exit_code = ExitCode.APPLICATION_FAILED
    advice = (
        "nothing is lost: start the previous release again. Then make the change in a new version of the "
        'application. If the code has not changed, see "A replay that differs" in docs/repair/troubleshooting.rst'
    )

    def __init__(self, index: int, own: bytes, recorded: bytes) -> None:
        super().__init__(
            f"this code computes another state from the log than the cluster had: after entry {index} the digest is "
            f"{own.hex() or 'none'}, and all voters had {recorded.hex()}"
        )
        self.index = index
        self.own = own.hex()
        self.recorded = recorded.hex()


# Call an operator: a data directory


class StorageError(OperationalError):
    """Base class of the errors of a data directory."""

    code = "storage"
    exit_code = ExitCode.DATA_DIRECTORY


class StorageCorrupt(StorageError):
    """Durable data is damaged. Nothing on disk was changed."""

    code = "storage_corrupt"
    exit_code = ExitCode.DATA_DAMAGED
    advice = (
        "if the other members have a leader, move the data directory aside (never delete it), start the node with an "
        "empty one, and replace the member with zconsensus member replace; otherwise this may be the last copy of the "
        'data, so leave it as it is; see "Recover damaged or lost data" in the documentation '
        "(docs/repair/lost-data.rst)"
    )

    def __init__(
        self, path: str, offset: int, reason: str, first_index: int | None = None, last_index: int | None = None
    ) -> None:
        nothing = first_index is None or (last_index is not None and last_index < first_index)
        entries = "" if nothing else f"; entries {first_index} to {last_index or 'the end'} are at risk"
        super().__init__(f"{path} is damaged at offset {offset}: {reason}{entries}")
        self.path = path
        self.offset = offset
        self.reason = reason
        self.first_index = first_index
        self.last_index = last_index


class StorageFailed(StorageError):
    """The disk or the file system failed an operation. The node stops; it never retries."""

    code = "storage_failed"
    exit_code = ExitCode.DISK_FAILED

    def __init__(self, operation: str, path: str, cause: str) -> None:
        super().__init__(f"{operation} of {path} failed: {cause}")
        self.operation = operation
        self.path = path
        self.cause = cause


class StorageFull(StorageFailed):
    """There is no space left on the device."""

    code = "storage_full"
    advice = "make room and start the node again"


class StorageLocked(StorageError):
    """Another process uses the data directory."""

    code = "storage_locked"
    advice = "only one process may use a data directory"

    def __init__(self, path: str, holder: str) -> None:
        super().__init__(f"{path} is locked by {holder}")
        self.path = path
        self.holder = holder


class WrongIdentity(StorageError):
    """The data directory belongs to another node or cluster, or has a later format."""

    code = "wrong_identity"

    def __init__(self, path: str, field: str, expected: str, found: str) -> None:
        super().__init__(f"{path} belongs to another {field}: expected {expected}, found {found}")
        self.path = path
        self.field = field
        self.expected = expected
        self.found = found


class LogCompacted(StorageError):
    """The requested entries were purged; ``first_index`` is the first entry of the log."""

    code = "log_compacted"
    exit_code = ExitCode.BROKEN_INVARIANT

    def __init__(self, first_index: int) -> None:
        super().__init__(f"the log was purged; its first entry is {first_index}")
        self.first_index = first_index


class CannotRestore(StorageError):
    """``zconsensus restore`` cannot make a new cluster of these backups. Nothing was written."""

    code = "cannot_restore"


class CannotReplay(OperationalError):
    """A replay cannot reach an entry, or cannot run this application. That does not mean that the data is damaged."""

    code = "cannot_replay"
    exit_code = ExitCode.CONFIGURATION


class NoLog(OperationalError):
    """The directory has no log, and never had one."""

    code = "no_log"
    exit_code = ExitCode.DATA_DIRECTORY


class WrongCluster(OperationalError):
    """The node does not belong to the client's cluster. The request has changed nothing.

    :param cluster_id: the id of the client's cluster, in hexadecimal digits.
    """

    code = "wrong_cluster"
    http_status = 421

    def __init__(self, cluster_id: str) -> None:
        super().__init__(f"the node at this address belongs to another cluster than {cluster_id}")
        self.cluster_id = cluster_id


# Call an operator: a request to another node


class PeerRefused(OperationalError):
    """Another node refused a request before it reached that node's Raft core.

    :param refusal: the code of the error, if that is a subclass which the receiver may not know.
    """

    code = "peer_refused"
    http_status = 412
    travels = True
    peer_status = 412

    def __init__(self, detail: str, refusal: str = "") -> None:
        super().__init__(f"refused: {detail}")
        self.detail = detail
        self.refusal = refusal or self.code


class ClusterMismatch(PeerRefused):
    """The request is for another cluster."""

    code = "cluster_mismatch"
    exit_code = ExitCode.DATA_DIRECTORY

    def __init__(self, expected: str, found: str) -> None:
        super().__init__(f"cluster id {found} is not ours ({expected})")
        self.expected = expected
        self.found = found


class TargetMismatch(PeerRefused):
    """The request is for another node id."""

    code = "target_mismatch"

    def __init__(self, expected: int, found: int) -> None:
        super().__init__(f"this is node {expected}, the message is for node {found}")
        self.expected = expected
        self.found = found


class IncarnationMismatch(PeerRefused):
    """The data directory of a node is not the one that the cluster knows."""

    code = "incarnation_mismatch"
    exit_code = ExitCode.DATA_DIRECTORY

    def __init__(self, node_id: int, expected: str, found: str) -> None:
        super().__init__(
            f"node {node_id} is known with incarnation {expected}, not {found}: its data directory was wiped or "
            "replaced; bring the right one back, or replace the member"
        )
        self.node_id = node_id
        self.expected = expected
        self.found = found


class DirectoryOutdated(PeerRefused):
    """The data directory of a node is a copy or an old backup: another member knows of a later start of the node.

    :param count, nonce: the start count and the random id of this run; the id has 16 hexadecimal digits.
    :param known_count, known_id: those of the run that the other member knows.
    """

    code = "directory_outdated"
    exit_code = ExitCode.DATA_DIRECTORY

    def __init__(self, node_id: int, count: int, nonce: str, known_count: int, known_id: str) -> None:
        super().__init__(
            f"the data directory of node {node_id} is a copy, or was brought back from an earlier time: this is its "
            f"start {count} ({nonce}), and other members know of start {known_count} ({known_id}). It may lack votes "
            "and entries that they count on. Unless the right one is in use elsewhere, empty this one, start the node "
            f"again, and replace node {node_id} at another member"
        )
        self.node_id = node_id
        self.count = count
        self.nonce = nonce
        self.known_count = known_count
        self.known_id = known_id


class SenderUnconfirmed(PeerRefused):
    """A member has restarted, and has not responded at its address yet. The sender should repeat the request.

    :param reason: why there was no reply.
    """

    code = "sender_unconfirmed"

    def __init__(self, node_id: int, reason: str) -> None:
        super().__init__(
            f"after a start, node {node_id} must respond at its address before its messages count, because a copy of "
            f"its data directory could send them, too; {reason}"
        )
        self.node_id = node_id
        self.reason = reason


class WrongCertificate(PeerRefused):
    """A node claims to be one member, but presents the certificate of another.

    :param node_id, name: the member, as the configuration has it; the name is empty if it does not have this member.
    :param certified: the name in the certificate; empty if it is not a member certificate.
    """

    code = "wrong_certificate"
    exit_code = ExitCode.CONFIGURATION
    peer_status = 403

    def __init__(self, node_id: int, name: str, certified: str) -> None:
        owner = certified or "no member"
        described = f"called {name}" if name else "another one"
        super().__init__(f"the certificate of the sender belongs to {owner}, but node {node_id} is {described}")
        self.node_id = node_id
        self.name = name
        self.certified = certified


class InvalidMessage(PeerRefused):
    """A message violates the schema, or a rule that every correct sender follows."""

    code = "invalid_message"
    peer_status = 400

    def __init__(self, detail: str) -> None:
        super().__init__(detail)


FAMILIES: Final[Sequence[type[ConsensusError]]] = (TemporaryError, RejectedError, IndeterminateError, OperationalError)


# This one belongs to replicated classes.


class MemberUnfit(OperationalError):
    """A member serves no calls, because its release does not fit the data. A state machine never raises this.

    :param node_id: the member.
    :param reason: why, for example the error of a migration.
    """

    code = "member_unfit"
    travels = True
    exit_code = ExitCode.APPLICATION_FAILED

    def __init__(self, node_id: int, reason: str) -> None:
        super().__init__(f"node {node_id} runs no methods: {reason}")
        self.node_id = node_id
        self.reason = reason


# Only the command raises the first two, and only nodes tell the others apart. Programs catch their base classes.
_PRIVATE: Final = (CannotRestore, NoLog, *(each for each in PeerRefused.__subclasses__() if each is not InvalidMessage))

__all__ = ["ConsensusError", "ExitCode"]
__all__ += [each.__name__ for each in [*FAMILIES, *error_classes()] if each not in _PRIVATE]
