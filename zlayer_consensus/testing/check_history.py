"""Checks recorded histories for linearizability: ``python -m zlayer_consensus.testing.check_history --help``.

Exit codes: 0 if every history is linearizable; 10 if one is not; else 2 if a file cannot be read or is not a history,
or the command line is wrong; else 13 if the budget was exhausted for a history.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, get_args

import click

from ..errors import ExitCode
from .linearizability import CasRegister, Counterexample, Model, Outcome, StringRegister, Verdict, check, timeline
from .linearizability._edn import EdnError, read_forms, value_of
from .linearizability._formats import Format, FormatError, read_history

__all__ = ["main"]

_WORST_FIRST = (ExitCode.UNSAFE, ExitCode.CONFIGURATION, ExitCode.INCONCLUSIVE, ExitCode.OK)
_COLOURS = {Outcome.LINEARIZABLE: "green", Outcome.NOT_LINEARIZABLE: "red", Outcome.UNKNOWN: "yellow"}


class NewFile(click.Path):
    """A file to write. ``-`` is rejected, because the report goes to standard output."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """See :meth:`click.Path.convert`."""
        if str(value) == "-":
            self.fail("standard output has the report; a file of that name is ./-", param, ctx)
        return super().convert(value, param, ctx)


@click.command()
@click.option(
    "--format",
    "form",
    type=click.Choice(get_args(Format)),
    required=True,
    help="jepsen: the log of a Jepsen test of a register. knossos: EDN, a register with cas. "
    "kv: EDN, strings with get, put and append.",
)
@click.option(
    "--initial",
    metavar="VALUE",
    help="The value before the first write, in EDN; for kv any text. The default is nil; for kv the empty string.",
)
@click.option(
    "--budget",
    type=click.IntRange(min=1),
    default=5_000_000,
    show_default=True,
    metavar="STEPS",
    help="Maximum number of search steps for each key. A million steps take about a second.",
)
@click.option(
    "--states",
    type=click.IntRange(min=1),
    default=2_000_000,
    show_default=True,
    help="Intermediate results to keep for each key. A million need about 150 MB of memory.",
)
@click.option("--explain/--no-explain", default=True, help="Show why a history is not linearizable.")
@click.option(
    "--html",
    type=NewFile(dir_okay=False, path_type=Path),
    help="Draw the histories that are not linearizable as a web page. If there are none, no file is written.",
)
@click.argument("files", nargs=-1, required=True, metavar="FILE...", type=click.Path(path_type=Path))
def main(
    form: Format,
    initial: str | None,
    budget: int,
    states: int,
    explain: bool,
    html: Path | None,
    files: tuple[Path, ...],
) -> None:
    """Check for each FILE whether the history in it is linearizable; - is standard input.

    The exit code is 0 if all are, 10 if one is not, else 2 if one cannot be read, else 13 if the budget was exhausted
    for one.
    """
    model = _model(form, initial)
    codes = {ExitCode.OK}
    drawn: list[tuple[str, Counterexample]] = []
    for path in files:
        verdict = _check(path, form, model, budget, states, explain or html is not None)
        if verdict is None:
            codes.add(ExitCode.CONFIGURATION)
            continue
        click.echo(f"{path}: " + click.style(verdict.outcome.value, fg=_COLOURS[verdict.outcome]))
        if verdict.outcome is Outcome.UNKNOWN:
            codes.add(ExitCode.INCONCLUSIVE)
            click.echo(f"{path}: {verdict.text()}", err=True)
        elif verdict.counterexample is not None:
            codes.add(ExitCode.UNSAFE)
            drawn.append((str(path), verdict.counterexample))
            if explain:
                click.echo(verdict.text(), err=True)
    if html is not None and drawn:
        codes.add(_write(html, timeline(drawn)))
    sys.exit(next(code for code in _WORST_FIRST if code in codes))


def _model(form: Format, initial: str | None) -> Model:
    if form == "kv":
        return StringRegister(initial or "")
    if initial is None:
        return CasRegister()
    try:
        forms = list(read_forms(initial))
    except EdnError as error:
        raise click.BadParameter(error.problem, param_hint="--initial") from None
    if len(forms) != 1:
        raise click.BadParameter("one value is needed", param_hint="--initial")
    try:
        return CasRegister(value_of(forms[0][1]))
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--initial") from None


def _check(path: Path, form: Format, model: Model, budget: int, states: int, minimize: bool) -> Verdict | None:
    """Return the verdict on a file; None after an error message if it cannot be read."""
    try:
        history = read_history(form, _read(path), str(path))
    except OSError as error:
        click.echo(f"{path}: {error.strerror or error}", err=True)
    except FormatError as error:
        click.echo(str(error), err=True)
    else:
        return check(history, model, budget=budget, max_states=states, minimize=minimize)
    return None


def _read(path: Path) -> bytes:
    with click.open_file(str(path), "rb") as file:
        data: bytes = file.read()
    return data


def _write(path: Path, page: str) -> ExitCode:
    try:
        path.write_text(page, encoding="utf-8")
    except OSError as error:
        click.echo(f"{path}: {error.strerror or error}", err=True)
        return ExitCode.CONFIGURATION
    click.echo(f"wrote {path}", err=True)
    return ExitCode.OK


if __name__ == "__main__":
    main()
