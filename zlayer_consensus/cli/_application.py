"""Imports the user's application for a command."""

from __future__ import annotations

import os
import sys

from .. import daemon  # which imports its modules when they are used
from ..node import Application


def import_application(name: str, source: str = "--application") -> Application:
    """Import an application, also from the current directory.

    :param name: as in ``node.application``.
    :param source: the option or argument that has the name, for the error.
    :raises ConfigError: if that fails.
    """
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    return daemon.application_named(name, source)
