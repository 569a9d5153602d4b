"""``zconsensus propose`` and ``query``: calls of an application, in JSON. The node converts them to its types."""

from __future__ import annotations

import json
import sys

import click

from .._output import Output
from ._remote import Remote, cluster_command


def _arguments(_ctx: click.Context, _param: click.Parameter, text: str) -> bytes:
    data = sys.stdin.buffer.read() if text == "-" else text.encode(errors="surrogateescape")
    try:
        json.loads(data)
    except (ValueError, RecursionError) as error:
        raise click.BadParameter(f"it is not valid JSON: {error}") from None
    return data


def _call(remote: Remote, out: Output, name: str, arguments: bytes, is_query: bool, stale: bool = False) -> None:
    call = b"{%b: %b}" % (json.dumps(name).encode(), arguments)
    result = remote.ask(lambda client: client.call(call, is_query, stale))
    out.put("result", {"result": result}, json.dumps(result))


@click.command("propose")
@click.argument("name")
@click.argument("arguments", default="{}", callback=_arguments)
@cluster_command
def propose_command(remote: Remote, out: Output, name: str, arguments: bytes) -> None:
    """Propose a command of the cluster's application, and print its result in JSON.

    ARGUMENTS is an object of JSON; - reads standard input. An unknown NAME gets the list of commands and queries.

    \b
      zconsensus propose hold '{"seat": "A1", "customer": "anna"}'

    Exit codes: 0 applied, 2 wrong name or arguments, 14 the cluster does not respond, 19 the command was refused.
    """
    _call(remote, out, name, arguments, is_query=False)


@click.command("query")
@click.argument("name")
@click.argument("arguments", default="{}", callback=_arguments)
@click.option("--stale", is_flag=True, help="Accept a member's state as it is, even without a leader.")
@cluster_command
def query_command(remote: Remote, out: Output, name: str, arguments: bytes, stale: bool) -> None:
    """Send a query to the cluster's application, and print its result in JSON.

    NAME and ARGUMENTS are as for zconsensus propose, and so are the exit codes.

    \b
      zconsensus query is_free '{"seat": "A1"}'
    """
    _call(remote, out, name, arguments, is_query=True, stale=stale)
