"""What holds for the error handlers of every web site among the examples."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.kits.examples import example
from zlayer_consensus import errors


class ErrorHandlerCases:
    """Mix this into a test case of trial."""

    sites: tuple[str, ...]
    """The names of the examples."""

    successResultOf: Callable[..., Any]
    assertEqual: Callable[..., Any]

    def refusal(self) -> Exception:
        return errors.DomainError("refused", "no")

    def status_for(self, app: Any, error: Exception) -> int | None:
        """Return the status that a site's handler gives an error, or None if the error reaches the error tracker."""
        if hasattr(app, "exception_handlers"):
            handler = next(filter(None, map(app.exception_handlers.get, type(error).__mro__)), None)
            return None if handler is None else int(self.successResultOf(handler(None, error)).status_code)
        handler = next(filter(None, map(app.error_handler_spec[None][None].get, type(error).__mro__)), None)
        return None if handler is None else int(handler(error)[1])

    def test_only_refusals_of_the_application_get_409_and_bugs_reach_the_error_tracker(self) -> None:
        statuses = [
            (self.refusal(), 409),
            (errors.Overloaded("commands", 1), 503),
            (errors.UnknownCall("add", "there is no such method"), None),
            (errors.ConversionError("command", "add", "expected int"), None),
            (errors.CallFailed("KeyError", "1"), None),
        ]
        for name in self.sites:
            for error, status in statuses:
                self.assertEqual(self.status_for(example(name).app, error), status, (name, error))
