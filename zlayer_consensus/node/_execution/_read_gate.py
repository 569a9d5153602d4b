"""What keeps reads waiting, for a processor whose members may run different code."""

from __future__ import annotations


class ReadGate:
    """Says whether this member's application code may read the state.

    This base class always allows it, which is right if every member runs the commands itself.
    """

    @property
    def runs_commands(self) -> bool:
        """Whether this member has the same application code as the member that runs the commands."""
        return True

    @property
    def forwards_queries(self) -> bool:
        """Whether the processor passes queries that have to be current to another member."""
        return False

    def may_read(self) -> bool:
        """Return whether code of the application may read the state now. Raise ``MemberUnfit`` if it never may."""
        return True

    def may_read_current(self) -> bool:
        """Like :meth:`may_read`, for a function that has to see every acknowledged write."""
        return True

    def may_answer_current(self) -> bool:
        """Like :meth:`may_read`, for a query that has to see every acknowledged write. It may then be forwarded."""
        return self.may_read() or self.forwards_queries
