"""``zconsensus kv get``, ``put``, ``del``, ``range``, ``watch`` and ``txn``: keys of a running cluster."""

from __future__ import annotations

import fcntl
import os
import select
import shlex
import stat
import sys
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

import attrs
import click
from click.shell_completion import CompletionItem
from twisted.internet.task import LoopingCall

from ...._seam import (
    YES,
    CommandFailed,
    Output,
    Remote,
    amount,
    cluster_command,
    completions,
    confirmed,
    plain,
    standard_input,
    standard_output,
    warnings_shown,
)
from ....errors import DomainError, ExitCode
from .. import (
    MAX_HISTORY_BYTES,
    MAX_HISTORY_CHANGES,
    Compare,
    Comparison,
    Delete,
    DeleteResult,
    Event,
    KeyValue,
    KeyValueClient,
    Put,
    PutResult,
    Range,
    RangeResult,
    ResizeHistory,
    Target,
)

_T = TypeVar("_T")
_COMPLETED: Final = 100
"""The maximum number of keys that shell completion offers."""
_PIPE_INTERVAL: Final = 0.25
"""Seconds between the checks of whether the output of a watch still has a reader."""
LEASE_ID: Final = click.IntRange(-(1 << 63), (1 << 63) - 1)


def ask_store(remote: Remote, action: Callable[[KeyValueClient], Awaitable[_T]]) -> _T:
    """Like :meth:`Remote.ask`, with a client of the store."""
    return remote.ask_with(KeyValueClient, lambda client, _reactor: action(client))


def text_of(data: bytes) -> str:
    """Return bytes on one line: as they are if they are text, and otherwise in Python's notation, b'...'."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return repr(data)
    return text if text.isprintable() else repr(data)


class _Key(click.types.StringParamType):
    """A key: the bytes of the argument. The shell completes it."""

    name = "key"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """See :meth:`click.ParamType.convert`."""
        if not value:
            self.fail("a key has at least one byte", param, ctx)
        return os.fsencode(value)

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        """Return the keys that start with ``incomplete``."""

        async def read(client: KeyValueClient) -> list[str]:
            page = await client.range(os.fsencode(incomplete), limit=_COMPLETED, keys_only=True, stale=True)
            return [text_of(each.key) for each in page.kvs]

        return completions(ctx, lambda remote: ask_store(remote, read))


_KEY = _Key()
_REVISION = click.option(
    "--revision", type=int, default=0, help="Read as of this revision of the store, not the newest."
)
_STALE = click.option("--stale", is_flag=True, help="Read from one member, without a leader. The data may be stale.")


def _fields(kv: KeyValue) -> dict[str, Any]:
    """Return a key as JSON. The id of its lease is a string, because many JSON parsers round numbers above 2**53."""
    return {**kv._asdict(), "key": plain(kv.key), "value": plain(kv.value), "lease": str(kv.lease)}


def _show(out: Output, kv: KeyValue) -> None:
    out.put("key", _fields(kv), lambda: f"{out.heading(text_of(kv.key))}  {text_of(kv.value)}")


def _written(result: PutResult) -> dict[str, int]:
    return {"revision": result.revision, "create_revision": result.create_revision, "version": result.version}


@click.command("get")
@click.argument("key", type=_KEY)
@_REVISION
@_STALE
@cluster_command
@click.pass_context
def get_command(ctx: click.Context, remote: Remote, out: Output, key: bytes, revision: int, stale: bool) -> None:
    """Print the value of KEY.

    To a file or a pipe, this writes the exact bytes of the value. On a terminal, a binary value is shown in Python's
    notation, b'...'.

    Exit codes: 0 printed, 1 there is no such key, 14 the cluster is not available, 19 the store refuses.
    """
    found = ask_store(remote, lambda client: client.get(key, revision=revision, stale=stale))
    if found is None:
        out.note(f"there is no key {text_of(key)}")
        ctx.exit(ExitCode.HARMLESS)
    if out.as_json:
        _show(out, found)
    elif out.is_terminal:
        out.text(text_of(found.value) if not _is_text(found.value) else found.value.decode().removesuffix("\n"))
    else:
        stream = standard_output()
        stream.write(found.value)
        stream.flush()


def _is_text(value: bytes) -> bool:
    """Return whether a value can be printed on a terminal as it is. It may have several lines."""
    try:
        return value.decode().replace("\n", "").replace("\t", "").isprintable()
    except UnicodeDecodeError:
        return False


@click.command("put")
@click.argument("key", type=_KEY)
@click.argument("value", required=False)
@click.option("--lease", type=LEASE_ID, metavar="ID", help="Delete the key when this lease ends.")
@cluster_command
def put_command(remote: Remote, out: Output, key: bytes, value: str | None, lease: int | None) -> None:
    """Set KEY to VALUE, or to the contents of standard input if VALUE is - or missing.

    \b
      zconsensus kv put colour red
      zconsensus kv put logo < logo.png
    """
    data = standard_input().read() if value is None or value == "-" else os.fsencode(value)
    written = ask_store(remote, lambda client: client.put(key, data, lease=lease or 0))
    text = f"{text_of(key)} {out.good('is set')}, revision {written.revision}"
    out.put("put", {"key": plain(key), **_written(written)}, text)


@click.command("del")
@click.argument("keys", type=_KEY, nargs=-1, metavar="KEY...")
@click.option("--prefix", is_flag=True, help="Delete all keys that begin with KEY.")
@click.option("--all", "everything", is_flag=True, help="Delete every key of the store.")
@YES
@cluster_command
@click.pass_context
def del_command(
    ctx: click.Context, remote: Remote, out: Output, keys: tuple[bytes, ...], prefix: bool, everything: bool, yes: bool
) -> None:
    """Delete each KEY.

    A prefix with more than 10,000 keys is deleted in several steps, not atomically.

    Exit codes: 0 deleted, 1 some did not exist, 14 the cluster is not available, 19 the store refuses.
    """
    if everything == bool(keys):
        raise click.UsageError("name either a KEY or --all")
    if everything and not confirmed("Delete every key of the store?", yes):
        raise click.Abort

    async def delete_prefixes(client: KeyValueClient) -> bool:
        complete = True
        for key in keys or (b"",):
            result = await client.delete_prefix(key)
            complete = complete and bool(result.deleted)
            fields = {"prefix": plain(key), "deleted": result.deleted, "revision": result.revision}
            out.put("delete_prefix", fields, f"{amount(result.deleted, 'key')} deleted, revision {result.revision}")
        return complete

    async def delete(client: KeyValueClient) -> bool:
        complete = True
        for key in keys:
            result = await client.delete(key)
            complete = complete and bool(result.deleted)
            what = out.good("is deleted") if result.deleted else out.warning("does not exist")
            fields = {"key": plain(key), "deleted": bool(result.deleted), "revision": result.revision}
            out.put("delete", fields, f"{text_of(key)} {what}")
        return complete

    if not ask_store(remote, delete_prefixes if prefix or everything else delete):
        ctx.exit(ExitCode.HARMLESS)


@click.command("range")
@click.argument("prefix", default="")
@click.option("--start", default="", help="Start at this key.")
@click.option("--end", default="", help="Stop before this key. It cannot be combined with PREFIX.")
@click.option("--limit", type=click.IntRange(1), help="Print at most this many keys.")
@click.option("--keys-only", is_flag=True, help="Print no values.")
@_REVISION
@_STALE
@cluster_command
def range_command(
    remote: Remote,
    out: Output,
    prefix: str,
    start: str,
    end: str,
    limit: int | None,
    keys_only: bool,
    revision: int,
    stale: bool,
) -> None:
    """Print all keys that begin with PREFIX, and their values, in byte order.

    All keys are read at the same revision. Binary data is shown in Python's notation, b'...'; --json has the exact
    bytes.
    """
    if prefix and end:
        raise click.UsageError("--end cannot be combined with PREFIX")

    async def show(client: KeyValueClient) -> int:
        count = 0
        bounds = {"start": os.fsencode(start), "end": os.fsencode(end)}
        async for each in client.scan(os.fsencode(prefix), **bounds, revision=revision, stale=stale):
            if keys_only:
                out.put("key", {"key": plain(each.key)}, text_of(each.key))
            else:
                _show(out, each)
            count += 1
            if count == limit:
                break
        return count

    count = ask_store(remote, show)
    if out.is_terminal and not out.as_json:
        out.text(out.faint(amount(count, "key")))


# Watches


@click.command("watch")
@click.argument("key", shell_complete=_KEY.shell_complete)
@click.option("--prefix", is_flag=True, help="Watch all keys that begin with KEY, which may then be empty.")
@click.option("--start-revision", type=click.IntRange(1), help="Start at this revision, not with the next change.")
@click.option("--limit", type=click.IntRange(1), help="Exit after this many changes.")
@cluster_command
def watch_command(
    remote: Remote, out: Output, key: str, prefix: bool, start_revision: int | None, limit: int | None
) -> None:
    """Print each change of KEY with its revision, in order, until you interrupt the command.

    If a member fails, the watch continues at another, without a gap or a duplicate.

    Exit codes: 0 --limit is reached, 18 the history no longer has the next revision, 14 the cluster does not respond
    at the start, or refuses.
    """
    if not key and not prefix:
        raise click.BadParameter("a key has at least one byte", param_hint="KEY")

    async def follow(client: KeyValueClient) -> None:
        if start_revision:
            await client.members()  # such a watch would wait for a cluster that is not there
        count = 0
        async with client.watch(os.fsencode(key), prefix=prefix, start_revision=start_revision or 0) as stream:
            checks = LoopingCall(lambda: stream.close() if _reader_has_left() else None)
            checks.clock = client.clock
            checking = checks.start(_PIPE_INTERVAL)
            try:
                while events := await stream.read():
                    for event in events[: limit and limit - count]:
                        _show_event(out, event)
                        count += 1
                    out.flush()
                    if count == limit:
                        return
            except DomainError as error:
                if error.reason == "compacted":
                    raise CommandFailed(
                        f"{error}\nread the keys again, and start a new watch", ExitCode.COMPACTED
                    ) from None
                raise
            finally:
                if checks.running:
                    checks.stop()
                await checking  # raises the exception that has ended the checks, if any
        raise BrokenPipeError

    with warnings_shown(out):
        ask_store(remote, follow)


def _show_event(out: Output, event: Event) -> None:
    kv = event.kv
    if event.deleted:
        fields = {"revision": kv.mod_revision, "key": plain(kv.key)}
        out.put("delete", fields, f"{kv.mod_revision}  {out.warning('del')}  {out.heading(text_of(kv.key))}")
    else:
        fields = {"revision": kv.mod_revision, **_fields(kv)}
        text = f"{kv.mod_revision}  {out.good('put')}  {out.heading(text_of(kv.key))}  {text_of(kv.value)}"
        out.put("put", fields, text)


def _reader_has_left() -> bool:
    """Return whether standard output is a pipe without a reader. Otherwise only the next change would reveal that."""
    try:
        pipe = sys.stdout.fileno()
    except (AttributeError, OSError):
        return False
    if not stat.S_ISFIFO(os.fstat(pipe).st_mode) or fcntl.fcntl(pipe, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY:
        return False
    return bool(select.select([pipe], [], [], 0)[0])  # an error counts as readable


@click.command("history")
@click.option("--changes", type=click.IntRange(1024, MAX_HISTORY_CHANGES), help="Keep at most this many changes.")
@click.option("--mib", type=click.IntRange(1, MAX_HISTORY_BYTES >> 20), help="Keep at most this many MiB.")
@cluster_command
def history_command(remote: Remote, out: Output, changes: int | None, mib: int | None) -> None:
    """Show how many past changes the store keeps for watches and for reads at a past revision, or set that.

    The limits apply to all members, and the history takes that much memory on each.
    """
    kept = ask_store(remote, lambda client: client.execute(ResizeHistory(changes or 0, (mib or 0) << 20)))
    limits = f"at most {kept.changes:,} changes and {kept.size >> 20:,} MiB"
    out.put("history", attrs.asdict(kept), f"{limits}; now the revisions {kept.compacted} to {kept.revision}")


# Transactions

_TARGETS: Final = ("value", "version", "create_revision", "mod_revision")
_COMPARISONS: Final = {"=": Comparison.EQUAL, "!=": Comparison.NOT_EQUAL, "<": Comparison.LESS, ">": Comparison.GREATER}


def _condition(_ctx: click.Context, _param: click.Parameter, texts: tuple[str, ...]) -> list[Compare]:
    return [_compare(text) for text in texts]


def _compare(text: str) -> Compare:
    words = _words(text)
    if len(words) != 4:
        raise click.BadParameter(f"{text!r} does not have four words, as 'version KEY = 0' has")
    for word, known in ((words[0], _TARGETS), (words[2], _COMPARISONS)):
        if word not in known:
            raise click.BadParameter(f"{text!r} has {word!r} instead of {', '.join(known)}")
    target = Target[words[0].upper()]
    result = _COMPARISONS[words[2]]
    if target is Target.VALUE:
        return Compare(os.fsencode(words[1]), target, result, os.fsencode(words[3]))
    if not words[3].isdecimal():
        raise click.BadParameter(f"{text!r} compares {words[0]} with {words[3]!r}, which is not a number")
    return Compare(os.fsencode(words[1]), target, result, int(words[3]))


def _operations(_ctx: click.Context, _param: click.Parameter, texts: tuple[str, ...]) -> list[Put | Range | Delete]:
    return [_operation(text) for text in texts]


def _operation(text: str) -> Put | Range | Delete:
    match [os.fsencode(word) for word in _words(text)]:
        case [b"put", key, value]:
            return Put(key, value)
        case [b"get", key]:
            return Range(key)
        case [b"del", key]:
            return Delete(key)
    raise click.BadParameter(f"{text!r} is not 'put KEY VALUE', 'get KEY' or 'del KEY'")


def _words(text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as error:
        raise click.BadParameter(f"{text!r}: {error}") from None


@click.command("txn")
@click.option("--if", "compare", multiple=True, callback=_condition, metavar="CONDITION", help="Compare this first.")
@click.option(
    "--then", "success", multiple=True, callback=_operations, metavar="OPERATION", help="Do this if all hold."
)
@click.option("--else", "failure", multiple=True, callback=_operations, metavar="OPERATION", help="Otherwise, do this.")
@cluster_command
@click.pass_context
def txn_command(
    ctx: click.Context,
    remote: Remote,
    out: Output,
    compare: list[Compare],
    success: list[Put | Range | Delete],
    failure: list[Put | Range | Delete],
) -> None:
    """Run several operations atomically, depending on conditions.

    \b
      zconsensus kv txn --if 'version lock = 0' --then 'put lock anna' --else 'get lock'

    A CONDITION compares the value, version, create_revision or mod_revision of a key with =, !=, < or >. A key that
    does not exist has the version 0. An OPERATION is put KEY VALUE, get KEY or del KEY. Each option may be repeated.
    Words with spaces need quotes of their own.

    Exit codes: 0 all conditions hold, 1 some do not, 14 the cluster is not available, 19 the store refuses.
    """
    if not success and not failure:
        raise click.UsageError("there is nothing to do; name an operation in --then or --else")
    result = ask_store(remote, lambda client: client.txn(compare, success, failure))
    if result.succeeded:
        verdict = out.good("all conditions hold")
        executed = success
    else:
        verdict = out.warning("some condition does not hold")
        executed = failure
    if not compare:
        verdict = ""

    out.put("txn", {"succeeded": result.succeeded, "revision": result.revision}, verdict)
    for operation, each in zip(executed, result.results, strict=True):
        if isinstance(each, RangeResult) and each.kvs:
            _show(out, each.kvs[0])
        elif isinstance(each, PutResult):
            fields = {"key": plain(operation.key), **_written(each)}
            out.put("put", fields, f"{text_of(operation.key)} {out.good('is set')}")
        else:
            gone = isinstance(each, DeleteResult) and each.deleted
            text = f"{text_of(operation.key)} {'is deleted' if gone else 'does not exist'}"
            out.put("delete" if isinstance(each, DeleteResult) else "missing", {"key": plain(operation.key)}, text)
    if not result.succeeded:
        ctx.exit(ExitCode.HARMLESS)
