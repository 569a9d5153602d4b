"""Imports the user's application for a command."""

from __future__ import annotations

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec

import click

from .. import daemon  # which imports its modules when they are used
from ..node import Application
from ._output import printable


def import_application(name: str, source: str = "--application") -> Application:
    """Import an application from the Python path, as a node does, or else from the current directory.

    :param name: as in ``node.application``.
    :param source: the option or argument that has the name, for the error.
    :raises ConfigError: if that fails.
    """
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())
    module, _, _ = name.rpartition(":")
    _note_if_hidden(module.partition(".")[0])
    return daemon.application_named(name, source)


def _note_if_hidden(module: str) -> None:
    """Say so if the Python path hides a top-level module of the current directory, which may be another release."""
    if not module or module in sys.modules:
        return
    local = PathFinder.find_spec(module, [os.getcwd()])
    chosen = find_spec(module)
    if not (local and local.origin and chosen and chosen.origin):
        return
    if os.path.realpath(local.origin) != os.path.realpath(chosen.origin):
        remedy = "to use the one in the current directory, set PYTHONPATH=."
        click.echo(printable(f"note: {module} is imported from {chosen.origin}; {remedy}"), err=True)
