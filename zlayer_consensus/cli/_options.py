"""Options and argument types that several commands share."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import click

from ._output import Output


class _Named(click.Path):
    """A path that rejects an empty value, as from an unset shell variable, and ``-`` unless the command allows it."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """See :meth:`click.Path.convert`."""
        if not value:
            self.fail("it is empty", param, ctx)
        if value == "-" and not self.allow_dash:
            self.fail("standard input and output cannot be used here; for a file of that name, use ./-", param, ctx)
        return super().convert(value, param, ctx)


# Readability is not checked here: an unreadable path is not a usage error, and has a different exit code.
DIRECTORY = _Named(readable=False)
FILE = _Named(exists=True, dir_okay=False)
NEW_FILE = _Named(dir_okay=False, readable=False)
CREDENTIAL = NEW_FILE
"""Its reader checks that it exists. It may be ``env:NAME``, or by mistake a secret, which no error may show."""
STREAM = _Named(dir_okay=False, readable=False, allow_dash=True)

YES = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def common_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--json`` and ``--color``. The command gets an :class:`Output` as ``out``."""

    @click.option(
        "--color",
        type=click.Choice(["auto", "always", "never"]),
        default="auto",
        help="Use colours; auto: on a terminal, unless NO_COLOR is set.",
    )
    @click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
    @wraps(command)
    def with_output(as_json: bool, color: str, **given: Any) -> Any:
        return command(out=Output(as_json, None if color == "auto" else color == "always"), **given)

    return with_output


SNAPSHOTS = click.option(
    "--snapshots", type=DIRECTORY, metavar="DIR", help="The directory of the node's snapshot store, if it has its own."
)
