"""The findings of ``zconsensus doctor`` and ``status``, and their output."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import attrs

from ...errors import ExitCode
from .._output import Output, printable

NEW_MEMBER: Final = "zconsensus init DIRECTORY --join HOST:PORT --first-id ID NAME=HOST, which prints the next steps"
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

    exit_code: ExitCode
    subject: str
    problem: str
    consequence: str
    remedy: str

    @property
    def severity(self) -> str:
        """``error``, ``warning`` or ``note``."""
        return {ExitCode.HARMLESS: "warning", ExitCode.OK: "note"}.get(self.exit_code, "error")


def clocks_differ(subject: str, seconds: float) -> Finding:
    """Return the finding for a machine whose clock differs from this one's.

    :param seconds: how far it is ahead.
    """
    return Finding(
        ExitCode.HARMLESS,
        subject,
        f"has a clock {abs(seconds):.0f} s {'ahead of' if seconds > 0 else 'behind'} this machine's",
        "Certificates may count as expired or not yet valid, and the times in logs do not compare.",
        "synchronise both clocks: timedatectl set-ntp true",
    )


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
