"""Work for which the state has to stand still: applying pauses, while heartbeats and replication go on."""

from __future__ import annotations

from collections.abc import Callable


class ApplyPauses:
    """Pauses and resumes applying, for everybody who needs the state to stand still.

    :param resume: has the applier go on in a later turn.
    """

    def __init__(self, resume: Callable[[], object]) -> None:
        self._resume = resume
        self._pauses: set[object] = set()

    @property
    def is_paused(self) -> bool:
        """Whether no further entry may be applied."""
        return bool(self._pauses)

    def pause(self) -> Callable[[], None]:
        """Let no further entry be applied until the returned function is called. Calling it again has no effect."""

        def resume() -> None:
            self._pauses.discard(resume)
            if not self._pauses:
                self._resume()

        self._pauses.add(resume)
        return resume
