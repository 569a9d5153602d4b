"""The verdicts of the linearizability checker on small histories that can be judged by hand.

Each line of a history is an event: the process, what happens, and the data of the event.
"""

from __future__ import annotations

from ast import literal_eval

from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.testing.linearizability import CasRegister, History, Outcome, check, timeline

LINEARIZABLE = {
    "overlapping reads see the new and the old value": """
        a write 1
        b read
        c read
        b ok 1
        c ok None
        a ok
    """,
    "concurrent writes take effect in the opposite order of their calls": """
        a write 1
        b write 2
        a ok
        b ok
        c read
        c ok 1
    """,
    "a write that timed out takes effect after a later write": """
        a write 1
        a unknown
        b write 2
        b ok
        c read
        c ok 2
        c read
        c ok 1
    """,
    "a swap that timed out explains why another one is refused": """
        a write 1
        a ok
        a cas (1, 2)
        a unknown
        b cas (1, 3)
        b ok False
    """,
}

NOT_LINEARIZABLE = {
    "a read sees the old value after another read has seen the new one": """
        a write 1
        b read
        b ok 1
        c read
        c ok None
        a ok
    """,
    "a write that timed out takes effect twice": """
        a write 1
        a unknown
        b read
        b ok 1
        b write 2
        b ok
        b read
        b ok 1
    """,
    "a write that failed is read": """
        a write 1
        a fail
        b read
        b ok 1
    """,
    "two swaps of the same value succeed": """
        a write 1
        a ok
        b cas (1, 2)
        c cas (1, 3)
        b ok True
        c ok True
    """,
    "a swap is refused although the value matches": """
        a write 1
        a ok
        b cas (1, 2)
        b ok False
    """,
}


def record(text: str) -> History:
    """Return the history of one register, with the line numbers as times."""
    history = History()
    handles: dict[str, int] = {}
    for time, line in enumerate(text.strip().splitlines()):
        process, event, *rest = line.split(maxsplit=2)
        value = literal_eval(rest[0]) if rest else None
        if event == "ok":
            history.ok(handles.pop(process), value, time)
        elif event == "fail":
            history.fail(handles.pop(process))
        elif event == "unknown":
            history.unknown(handles.pop(process))
        else:
            handles[process] = history.invoke(process, event, "x", value, time)
    return history


class HistoryTests(SynchronousTestCase):
    def test_linearizable_histories_are_accepted(self) -> None:
        for name, text in LINEARIZABLE.items():
            self.assertIs(check(record(text), CasRegister()).outcome, Outcome.LINEARIZABLE, name)

    def test_non_linearizable_histories_have_a_counterexample_that_can_be_drawn(self) -> None:
        for name, text in NOT_LINEARIZABLE.items():
            verdict = check(record(text), CasRegister())
            self.assertIs(verdict.outcome, Outcome.NOT_LINEARIZABLE, name)
            assert verdict.counterexample is not None
            self.assertIn("<svg", timeline([(name, verdict.counterexample)]))
