"""The findings of ``zconsensus doctor`` and ``status``, and their output."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import attrs

from ..errors import ExitCode
from ._output import Output, printable

SHOW_LOG: Final = "journalctl -u zconsensus, or kubectl logs POD"
"""The commands that show a node's log. Whoever asks may be on another machine, so both are named."""

_SEVERITIES: Final = ("error", "warning", "note")


@attrs.frozen
class Finding:
    """A problem of a node or a cluster.

    :param exit_code: the command's exit code: ``HARMLESS`` for a warning (everything still works), and ``OK`` for a
        note.
    :param subject: the node, file or address that has the problem.
    :param problem: the problem, as a clause about the subject.
    :param consequence: the effect, as a sentence; empty if that is obvious from the problem.
    :param remedy: what to do about it; may have several lines.
    """

    exit_code: int
    subject: str
    problem: str
    consequence: str
    remedy: str

    @property
    def severity(self) -> str:
        """``error``, ``warning`` or ``note``."""
        if not self.exit_code:
            return "note"
        if self.exit_code == ExitCode.HARMLESS:
            return "warning"
        return "error"


def first_error(findings: Iterable[Finding]) -> int:
    """Return the exit code of the first error among the findings, or 0 if there is none."""
    return next((each.exit_code for each in findings if each.severity == "error"), ExitCode.OK)


def show_findings(findings: Iterable[Finding], out: Output) -> None:
    """Print the findings, errors first. Findings that differ only in their subject are printed together."""
    styles = {"error": out.bad, "warning": out.warning, "note": out.faint}
    alike: dict[Finding, list[Finding]] = {}
    for each in sorted(findings, key=lambda each: _SEVERITIES.index(each.severity)):
        alike.setdefault(attrs.evolve(each, subject=""), []).append(each)
    for first, *others in alike.values():
        mark = styles[first.severity](f"{first.severity:7}")
        lines = [f"{mark}  {out.heading(printable(first.subject))} {printable(first.problem)}"]
        if others:
            lines.append(f"The same holds for {printable(', '.join(each.subject for each in others))}.")
        if first.consequence:
            lines.append(printable(first.consequence))
        lines.append(f"{out.faint('->')} " + "\n   ".join(map(printable, first.remedy.split("\n"))))
        out.text("\n".join(lines).replace("\n", "\n         "))
        for each in (first, *others):
            fields = attrs.asdict(each)
            del fields["exit_code"]
            out.put("finding", {"severity": each.severity, **fields})
