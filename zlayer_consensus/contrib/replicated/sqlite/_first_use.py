"""Keeps a timeout from interrupting what SQLAlchemy does only once: its import, and the configuration of models.

Neither can be repeated, so later calls would fail, or lose related rows, until a restart. The node does not configure
the models itself: those of another database may be half imported, and a failed configuration is final, too.
"""

from __future__ import annotations

import sys
from functools import cache
from typing import TYPE_CHECKING

from ...._util.threads import allow_interruption, defer_interruption
from .._running import RUNNING

if TYPE_CHECKING:
    from ._sqlalchemy import CallSession


@cache
def session_class() -> type[CallSession]:
    """Import SQLAlchemy, and return the class of ``db.session``.

    :raises ImportError: if SQLAlchemy is missing.
    """
    defer_interruption()
    try:
        from ._sqlalchemy import CallSession

        protect_models()
    except ImportError as error:
        advice = "install this package with its extra sqlalchemy"
        raise ImportError(f"db.session needs SQLAlchemy 2.0.22 or later: {advice} ({error})") from error
    finally:
        allow_interruption()
    return CallSession


def protect_models() -> None:
    """Let no call be interrupted while it configures models, if the program has imported the ORM.

    A node calls this at its start, because a method can use a model before it asks for the session.
    """
    if sys.modules.get("sqlalchemy.orm") is not None:
        _listen()


@cache
def _listen() -> None:
    from sqlalchemy import event
    from sqlalchemy.orm import Mapper

    event.listen(Mapper, "before_configured", _configuration_begins, insert=True)
    event.listen(Mapper, "after_configured", allow_interruption)


def _configuration_begins() -> None:
    call = RUNNING.get()
    if call is not None and call.db is not None:
        call.db._has_deferred_interruption = True  # no event follows a configuration that fails
        defer_interruption()
