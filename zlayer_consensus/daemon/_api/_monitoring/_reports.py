"""Calls the functions with which an application adds to the status, the metrics and the problems of its node."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec
from twisted.python.failure import Failure

from ...._access.rights import Principal
from ...._http import to_json
from ....errors import StandsAside
from ....node import BACKGROUND_FAILED, ConsensusNode, DetectedProblem, describe
from ....status import Problem, Status

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric

_T = TypeVar("_T")


class Reports:
    """The application's functions. One that fails is left out, and reported as a problem until it works again."""

    def __init__(self, node: ConsensusNode) -> None:
        self.fields: dict[str, Callable[[Any, Principal], object]] = {}
        self.collectors: list[Callable[[Any], Iterable[Metric]]] = []
        self.checks: list[Callable[[Any, Status], Iterable[DetectedProblem]]] = []
        self._node = node
        self._failures: dict[str, DetectedProblem] = {}

    def status(self, status: Status, principal: Principal) -> dict[str, Any]:
        """Return the application's fields as a client may see them."""

        def plain(field: Callable[[Any, Principal], object], state: Any) -> list[Any]:
            # Decoding the field again checks it as strictly as a client does.
            return [msgspec.json.decode(to_json(field(state, principal)))]

        values = {}
        for name, field in self.fields.items():
            results = self._call(f"reporting the status field {name}", status, partial(plain, field))
            if results:
                values[name] = results[0]
        return values

    def metrics(self, status: Status, taken: set[str]) -> Iterator[Metric]:
        """Yield the application's metrics.

        :param taken: the names of the other metrics. If a name appeared twice, Prometheus would get both wrong.
        """

        def collect(collector: Callable[[Any], Iterable[Metric]], state: Any) -> Iterator[Metric]:
            for metric in collector(state):
                if metric.name in taken:
                    raise ValueError(f"there is a metric {metric.name} already")
                # Try the conversions that formatting will do. An error there would fail all metrics, not only this one.
                for sample in metric.samples:
                    float(sample.value)
                    "".join([metric.documentation, *sample.labels.values()]).encode()
                taken.add(metric.name)
                yield metric

        for number, collector in enumerate(self.collectors, 1):
            yield from self._call(
                f"collecting the application's metrics (function {number})", status, partial(collect, collector)
            )

    def problems(self, status: Status) -> Iterator[DetectedProblem]:
        """Yield the problems that the application finds, and the failures of its functions."""

        def find(check: Callable[[Any, Status], Iterable[DetectedProblem]], state: Any) -> Iterator[DetectedProblem]:
            for found in check(state, status):
                # Check the types now. Later, a problem that cannot be encoded would fail the whole status.
                msgspec.json.decode(msgspec.json.encode(found.problem()), type=Problem)
                yield found

        for number, check in enumerate(self.checks, 1):
            yield from self._call(f"running the application's check (function {number})", status, partial(find, check))
        yield from self._failures.values()

    def _call(self, task: str, status: Status, function: Callable[[Any], Iterable[_T]]) -> list[_T]:
        """Return what a function yields for the state; nothing if it fails, or if the node shows no state now."""
        if not status.incarnation or status.replacing or status.stopped:
            return []
        # Until a class has recovered, its indexes may be incomplete, and a lookup would block the event loop.
        release = status.release
        if release is not None and not (release.may_read and status.recovered):
            return []

        found: list[_T] = []

        def read(state: Any) -> None:
            # The items are not returned, because read_now may copy its result, and a problem's log level cannot be
            # copied.
            found[:] = function(state)

        try:
            self._node.serving.read_now(read)
        except StandsAside:
            return []
        except Exception as error:  # an operator needs the rest of the status most when something is wrong
            self._failures[task] = DetectedProblem(
                BACKGROUND_FAILED, f"fails at {task}: {describe(error)}", task, failure=Failure()
            )
            return []
        self._failures.pop(task, None)
        return found
