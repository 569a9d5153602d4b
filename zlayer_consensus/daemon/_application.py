"""The application that a node runs, imported by its name."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, contextmanager
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.resource import IResource

from .._config.file import ConfigFileError
from ..errors import ConfigError, StorageError
from ..node import Application, ApplicationVersion, as_application, digest_kind_of, without_sessions
from ..storage import ApplyContext, RealFileSystem, VerifiedMachine, needed_memberships, newest_chunks, verify_machine
from ._config._model import NodeConfig

if TYPE_CHECKING:
    from ..node import ConsensusNode

_BUNDLED: Final = {"kv": "zlayer_consensus.kv:APPLICATION"}
"""The short names of the applications that come with the toolkit."""

_log = Logger()


def load_application(config: NodeConfig) -> Application:
    """Import the application that the configuration names; see :func:`application_named`."""
    return application_named(config.application, config.sources.of("node.application"))


def check_application(application: Application, config: NodeConfig) -> None:
    """Check an application against a node's settings and its data directory, as the start of the node does.

    :raises ConfigError: if the initial state is too large, or the newest snapshot cannot be taken over or converted.
    :raises WrongApplication, VersionTooOld, ClusterTooOld, TypesChanged, CodeChanged: if it does not fit the cluster.
    :raises StorageFailed: if the data directory cannot be read.
    """
    files, machine = RealFileSystem(), verify_machine(application.make_machine())
    release = ApplicationVersion(application, machine, config.consensus.accept_changed_code)
    release.check_config(config.consensus)
    memberships = needed_memberships(files, config.data_dir)
    for each in memberships:
        release.check_cluster(each)
    if (chunks := newest_chunks(files, config.data_dir)) is None:
        return
    try:
        if machine.trial is not None and memberships[-1].levels.application < release.version:
            _try_conversion(machine, without_sessions(chunks), release.version)
        elif machine.library is not None:
            machine.library.check_snapshot(without_sessions(chunks))
    except (ConfigError, StorageError):
        raise
    except Exception as error:  # the application's conversion may raise anything
        rule = f"cannot take over the newest snapshot in {config.data_dir}: {_one_line(error)}"
        raise ConfigError("version", release.version, rule) from error


def _try_conversion(verified: VerifiedMachine, chunks: Iterator[bytes], version: int) -> None:
    """Restore a snapshot into a machine without threads, and convert it to a version."""
    machine: Any = verified.machine

    async def each() -> AsyncIterator[bytes]:
        for chunk in chunks:
            yield chunk

    async def convert() -> None:
        async with AsyncExitStack() as stack:
            if verified.has_working_directory:
                machine.open(stack.enter_context(TemporaryDirectory(prefix="zconsensus-")))
                stack.push_async_callback(machine.close)
            await machine.restore(each())
            await machine.on_version(ApplyContext(0, 0, 0, version))

    failures: list[Failure] = []
    _ = Deferred.fromCoroutine(convert()).addErrback(failures.append)
    for failure in failures:
        failure.raiseException()


def application_named(name: str, source: str) -> Application:
    """Import an application, and check that it can create its state machine.

    :param name: ``kv``, or ``package.module:attribute``, where the attribute is a class or an :class:`Application`.
    :param source: the file or option that has the name, for the error.
    :raises ConfigFileError: if it cannot be imported, or is not an application.
    """

    def refuse(rule: str) -> ConfigFileError:
        return ConfigFileError(source, "node.application", name, rule)

    module_name, _, attribute = _BUNDLED.get(name, name).partition(":")
    try:
        found: Any = importlib.import_module(module_name)
    except Exception as error:
        hint = _search_path_hint(error.name or "") if isinstance(error, ModuleNotFoundError) else ""
        raise refuse(f"{module_name} cannot be imported ({_one_line(error)}){hint}") from error
    for step in attribute.split("."):
        if not hasattr(found, step):
            raise refuse(f"{getattr(found, '__name__', found)} has no attribute {step}")
        found = getattr(found, step)
    try:
        found = as_application(found)
    except TypeError as error:
        raise refuse(str(error)) from error
    try:
        machine = verify_machine(found.make_machine())
    except Exception as error:
        raise refuse(f"cannot create its state machine ({_one_line(error)})") from error
    try:
        digest_kind_of(machine)
        ApplicationVersion(found, machine)
    except (TypeError, ValueError) as error:
        raise refuse(str(error)) from error
    return as_application(found)


def _search_path_hint(module_name: str) -> str:
    """Say where Python has looked for a module that it has not found."""
    if package := sys.modules.get(module_name.rpartition(".")[0]):
        folders = getattr(package, "__path__", ())
        return f". Python has looked in {', '.join(folders)}" if folders else ""
    places = ", ".join(dict.fromkeys(map(os.path.abspath, sys.path)))
    return f". Python has looked in {places}; install it for {sys.executable}, or add its directory to PYTHONPATH"


def application_resource(application: Application, node: ConsensusNode, source: str) -> IResource | None:
    """Return an application's web resource for a node, or None if it has none.

    :param source: the file or call that names the application, for the error.
    :raises ConfigFileError: if the function raises, or does not return a web resource.
    """
    if application.resource is None:
        return None
    with blamed_on(application.resource, "application.resource", source):
        made: Any = application.resource(node)
    if IResource.providedBy(made):
        return IResource(made)
    rule = f"must return a web resource, not a {type(made).__qualname__}"
    if callable(getattr(made, "resource", None)):  # a Klein app
        rule += ": return its resource()"
    raise ConfigFileError(source, "application.resource", _name_of(application.resource), rule)


@contextmanager
def blamed_on(function: object, key: str, source: str) -> Iterator[None]:
    """Log an exception of one of the application's functions, and raise a ``ConfigFileError`` that names it."""
    try:
        yield
    except Exception as error:
        _log.failure("{key} has failed", key=key)
        raise ConfigFileError(source, key, _name_of(function), f"fails with {_one_line(error)}") from error


def _name_of(function: object) -> str:
    return getattr(function, "__qualname__", type(function).__qualname__)


def _one_line(error: Exception) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split())
