"""Every error declares how it is treated, and the documentation lists all errors and exit codes.

``python -m tests.test_errors`` writes the table of errors into ``docs/errors.rst``.
"""

from __future__ import annotations

import copy
import importlib
import inspect
import multiprocessing
import pickle
import pkgutil
import re
from collections.abc import Iterator

import pytest
from twisted.trial.unittest import SynchronousTestCase

import zlayer_consensus
from zlayer_consensus.errors import (
    ConsensusError,
    DomainError,
    ExitCode,
    PeerRefused,
    SessionExpired,
    SessionSequenceReused,
    SessionSequenceStale,
    error_classes,
)

from . import DOCS

PAGE = DOCS / "errors.rst"
_HEAD = """\
.. list-table::
   :header-rows: 1
   :widths: 20 6 6 8 20 40

   * - Code
     - HTTP
     - Exit code
     - May have happened
     - Attributes
     - Meaning
"""


def attributes_of(kind: type[ConsensusError]) -> list[str]:
    """Returns the names of an error's attributes: the parameters of its constructor."""
    return [] if kind.__init__ is Exception.__init__ else list(inspect.signature(kind).parameters)


def table() -> str:
    """Returns the table of all errors."""
    rows = []
    for kind in error_classes():
        meaning = " ".join((inspect.getdoc(kind) or "").partition("\n\n")[0].split())
        attributes = ", ".join(f"``{name}``" for name in attributes_of(kind))
        happened = "yes" if kind.may_have_happened else "no"
        cells = [f"``{kind.code}``", str(kind.http_status), str(int(kind.exit_code)), happened, attributes, meaning]
        rows.append("   * - " + "\n     - ".join(cells))
    return _HEAD + "".join(f"{line.rstrip()}\n" for row in rows for line in row.split("\n"))


def subclasses(kind: type[ConsensusError]) -> Iterator[type[ConsensusError]]:
    """Yields all subclasses that are loaded."""
    for each in kind.__subclasses__():
        yield each
        yield from subclasses(each)


def one_of_each() -> Iterator[ConsensusError]:
    """Yields an error of each class."""
    samples = {
        "bool": True,
        "bytes": b"x",
        "float": 1.5,
        "int": 1,
        "str": "x",
        "Sequence[int]": (1,),
        "dict[str, str]": {},
    }
    for kind in error_classes():
        parameters = inspect.signature(kind).parameters.values() if attributes_of(kind) else ()
        yield kind(*(samples.get(each.annotation) for each in parameters))


class SeatTaken(DomainError):
    pass


class TooFew(DomainError):
    def __init__(self, *, missing: int) -> None:
        super().__init__("too_few", f"{missing} are missing")
        self.missing = missing


def refuse(missing: int) -> None:
    raise TooFew(missing=missing)


class ErrorTests(SynchronousTestCase):
    def test_error_class_must_declare_all_required_attributes(self) -> None:
        def define() -> None:
            class Incomplete(ConsensusError):
                code = "incomplete"
                http_status = 503

        error = self.assertRaises(TypeError, define)
        self.assertIn("Incomplete does not declare may_have_happened, travels, exit_code", str(error))

    def test_error_codes_are_unique(self) -> None:
        codes = [kind.code for kind in error_classes()]
        self.assertEqual(sorted(set(codes)), sorted(codes))

    def test_all_error_codes_are_defined_in_the_errors_module(self) -> None:
        """A subclass elsewhere may extend an error's message, but may not introduce a new code."""
        for module in pkgutil.walk_packages(zlayer_consensus.__path__, "zlayer_consensus."):
            if not module.name.endswith("__main__"):
                importlib.import_module(module.name)
        known = {kind.code for kind in error_classes()}
        for kind in subclasses(ConsensusError):
            if kind.__module__.startswith("zlayer_consensus."):
                self.assertIn(kind.code, known, f"{kind} belongs in zlayer_consensus/errors.py")

    def test_every_error_exposes_its_constructor_arguments_as_attributes(self) -> None:
        """An error that is sent to another node is reconstructed there from its attributes."""
        for error in one_of_each():
            self.assertLessEqual(set(attributes_of(type(error))), error.attributes().keys(), error)

    def test_every_error_and_subclass_of_domain_error_survives_pickle_and_copy(self) -> None:
        for error in (*one_of_each(), SeatTaken("A1 is taken"), TooFew(missing=3)):
            error.add_note("a note")
            for other in (pickle.loads(pickle.dumps(error)), copy.deepcopy(error)):
                self.assertEqual((type(other), str(other), vars(other)), (type(error), str(error), vars(error)))

    @pytest.mark.slow
    def test_error_in_a_worker_of_multiprocessing_reaches_the_parent(self) -> None:
        """If the parent cannot load an error, it waits for the result for ever."""
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            error = self.assertRaises(TooFew, pool.map_async(refuse, [3]).get, 120)
        self.assertEqual((error.reason, error.missing, str(error)), ("too_few", 3, "3 are missing"))

    def test_outcome_unknown_is_the_only_error_with_http_status_504(self) -> None:
        self.assertEqual(["outcome_unknown"], [kind.code for kind in error_classes() if kind.http_status == 504])

    def test_session_errors_declare_that_the_request_did_not_happen(self) -> None:
        """A session error describes only the refused retry. The caller has to find out what an earlier attempt did."""
        for kind in (SessionExpired, SessionSequenceStale, SessionSequenceReused):
            self.assertFalse(kind.may_have_happened, kind)

    def test_peer_refusals_declare_that_the_request_did_not_happen(self) -> None:
        for kind in error_classes():
            if issubclass(kind, PeerRefused):
                self.assertFalse(kind.may_have_happened, kind)


class DocumentationTests(SynchronousTestCase):
    def test_table_of_errors_is_up_to_date(self) -> None:
        text = PAGE.read_text(encoding="utf-8")
        self.assertTrue(text.endswith(table()), "docs/errors.rst is out of date: run python -m tests.test_errors")

    def test_http_api_page_gives_each_error_the_status_that_its_class_declares(self) -> None:
        text = (DOCS / "http-api.rst").read_text(encoding="utf-8")
        known = {kind.code: kind.http_status for kind in error_classes()}
        rows = re.findall(r"   \* - ([0-9, ]+)\n     - (``.*)\n", text)
        self.assertTrue(rows)
        for statuses, codes in rows:
            for code in re.findall(r"``(\w+)``", codes):
                if code in known:
                    self.assertIn(str(known[code]), statuses.split(", "), code)

    def test_troubleshooting_page_lists_every_exit_code(self) -> None:
        text = " ".join((DOCS / "troubleshooting.rst").read_text(encoding="utf-8").split())
        for code in ExitCode:
            self.assertIn(f"* - {int(code)} - {code.meaning[0].upper()}{code.meaning[1:]}. - ", text)


if __name__ == "__main__":
    page = PAGE.read_text(encoding="utf-8")
    PAGE.write_text(page[: page.index(".. list-table::")] + table(), encoding="utf-8")
