"""Writers for the tracker, and what they expect of it. The model is plain Python, and shares no logic with SQLite.

Each writer has a team of its own, so it knows the outcome of every call although all write at once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from tests.acceptance._harness import WAIT_TIMEOUT
from tests.kits.system import ClusterFailed
from zlayer_consensus import DomainError

from ._tracker import Tracker

Row = dict[str, Any]
Propose = Callable[[Any], Awaitable[Any]]

_COLUMNS = {
    "teams": "id name",
    "users": "id team name",
    "projects": "id team name",
    "memberships": "project user",
    "milestones": "id project",
    "tickets": "id project milestone assignee title priority state comment_count",
    "comments": "id ticket author body",
    "labels": "id team name",
    "ticket_labels": "ticket label",
    "watchers": "ticket user",
    "history": "ticket state assignee",
    "titles": "rowid title",
    "backlogs": "project tickets",
    "workloads": "user load",
}
_CASCADES = {
    "users": {"memberships": "user", "comments": "author", "watchers": "user"},
    "projects": {"tickets": "project", "memberships": "project", "milestones": "project"},
    "tickets": dict.fromkeys(["comments", "ticket_labels", "watchers", "history"], "ticket"),
    "labels": {"ticket_labels": "label"},
}
"""For a table, those whose rows are deleted with its rows, each with the column that refers to it."""
_SET_NULL = {"users": "assignee", "milestones": "milestone"}
"""For a table, the column of ``tickets`` that is cleared when one of its rows is deleted."""
_WORDS = ("crash", "slow", "login", "report", "upload", "invoice", "printer", "timeout", "export", "ticket")
_NAMES = ("ann", "bob", "chloé", "dai", "eve", "o'hara", "伊藤", "zed")


class TeamModel:
    """The rows of one team, and the writer that changes them."""

    def __init__(self, name: str, random: Random) -> None:
        self._name = name
        self._random = random
        self._tables: dict[str, list[Row]] = {table: [] for table in _COLUMNS}
        self.outcomes = Counter[str]()
        self.priorities = [1, 2, 3, 3, 3, 4]
        """Those that new tickets are given."""
        self.most_priority = 3
        """The highest that the database accepts."""

    async def write(self, propose: Propose) -> None:
        """Propose one random command, and check its outcome.

        :raises ClusterFailed: if that is not the expected one.
        """
        self._propose = propose
        tables = self._tables
        if not tables["teams"]:
            self._team = await self._call(Tracker.add_team(self._name))
            self._insert("teams", self._team, self._name)
        elif not tables["users"]:
            await self._add_user()
        elif not tables["projects"]:
            await self._add_project()
        elif not tables["tickets"]:
            await self._add_ticket()
        else:
            weights = {
                self._add_user: 4,
                self._add_project: 2,
                self._add_ticket: 20,
                self._add_comment: 20,
                self._label: 10,
                self._edit: 15,
                self._close_milestone: 2,
                self._remove: 8,
            }
            [command] = self._random.choices(list(weights), list(weights.values()))
            await command()

    def rows(self, table: str) -> list[Row]:
        """Return the team's rows of a table or a view."""
        tickets = self._tables["tickets"]
        if table == "tickets":
            counts = Counter(each["ticket"] for each in self._tables["comments"])
            return [{**each, "comment_count": counts[each["id"]]} for each in tickets]
        if table == "titles":
            return [{"rowid": each["id"], "title": each["title"]} for each in tickets]
        if table == "backlogs":
            counts = Counter(each["project"] for each in self._where("tickets", state="open"))
            return [{"project": project, "tickets": count} for project, count in counts.items()]
        if table == "workloads":
            return [{"user": each["id"], "load": self._load_of(each["id"])} for each in self._tables["users"]]
        return self._tables[table]

    def _load_of(self, user: int) -> int:
        return sum(each["priority"] for each in self._where("tickets", assignee=user, state="open"))

    # Commands

    async def _call(self, call: Any, refusal: str = "") -> Any:
        try:
            result = await self._propose(call)
        except DomainError as error:
            result = None
            reason = error.reason
        else:
            reason = ""
        if reason != refusal:
            raise ClusterFailed(f"{call} has had the refusal {reason!r}, and should have had {refusal!r}")
        self.outcomes[reason or "done"] += 1
        return result

    async def _add_user(self) -> None:
        name = self._random.choice(_NAMES)
        call = Tracker.add_user(self._team, name)
        if self._where("users", name=name):
            await self._call(call, "constraint")
        else:
            self._insert("users", await self._call(call), self._team, name)

    async def _add_project(self) -> None:
        name = self._text()
        project, *milestones = await self._call(Tracker.add_project(self._team, name))
        self._insert("projects", project, self._team, name)
        for milestone in milestones:
            self._insert("milestones", milestone, project)
        for user in self._tables["users"]:
            self._insert("memberships", project, user["id"])

    async def _add_ticket(self) -> None:
        project = self._any("projects")["id"]
        milestone = self._random.choice([None, *(each["id"] for each in self._where("milestones", project=project))])
        title = self._text()
        priority = self._random.choice(self.priorities)
        call = Tracker.add_ticket(project, milestone, title, priority)
        if priority > self.most_priority:
            await self._call(call, "constraint")
        else:
            self._insert("tickets", await self._call(call), project, milestone, None, title, priority, "open", 0)

    async def _add_comment(self) -> None:
        ticket = self._any("tickets")
        author = self._any("users")["id"]
        body = self._text() * self._random.choice([1, 1, 1, 300])  # some need overflow pages
        call = Tracker.add_comment(ticket["id"], author, body)
        if ticket["state"] == "closed":
            await self._call(call, "constraint")
        else:
            self._insert("comments", await self._call(call), ticket["id"], author, body)
            self._insert_once("watchers", ticket["id"], author)

    async def _label(self) -> None:
        ticket = self._any("tickets")["id"]
        name = self._random.choice(_WORDS)
        label = await self._call(Tracker.label(self._team, ticket, name))
        self._insert_once("labels", label, self._team, name)
        self._insert_once("ticket_labels", ticket, label)

    async def _edit(self) -> None:
        ticket = self._any("tickets")
        assignee = self._any("users")["id"]
        title = self._text()
        call = Tracker.edit(ticket["id"], title, assignee)
        if self._where("memberships", project=ticket["project"], user=assignee):
            await self._call(call)
            self._update(ticket, title=title, assignee=assignee)
        else:
            await self._call(call, "not_a_member")

    async def _close_milestone(self) -> None:
        milestone = self._any("tickets")["milestone"]
        if milestone is None:
            return
        tickets = self._where("tickets", milestone=milestone, state="open")
        closed = await self._call(Tracker.close_milestone(milestone))
        if closed != len(tickets):
            raise ClusterFailed(f"milestone {milestone} had {len(tickets)} open tickets, but {closed} were closed")
        for ticket in tickets:
            self._update(ticket, state="closed")

    async def _remove(self) -> None:
        tables = ["projects", *["users", "labels", "milestones", "tickets", "comments"] * 2]
        table = self._random.choice([each for each in tables if self._tables[each]])
        row = self._any(table)
        await self._call(Tracker.remove(table, row["id"]))
        self._delete(table, row)

    # Rows

    def _text(self) -> str:
        return " ".join(self._random.sample(_WORDS, 3))

    def _any(self, table: str) -> Row:
        return self._random.choice(self._tables[table])

    def _where(self, table: str, **values: object) -> list[Row]:
        return [row for row in self._tables[table] if values.items() <= row.items()]

    def _insert(self, table: str, *values: object) -> None:
        self._tables[table].append(_row(table, values))

    def _insert_once(self, table: str, *values: object) -> None:
        if _row(table, values) not in self._tables[table]:
            self._insert(table, *values)

    def _update(self, ticket: Row, **values: object) -> None:
        before = ticket["state"], ticket["assignee"]
        ticket.update(values)
        after = ticket["state"], ticket["assignee"]
        if after != before:
            self._insert("history", ticket["id"], *after)

    def _delete(self, table: str, row: Row) -> None:
        self._tables[table].remove(row)
        for child, column in _CASCADES.get(table, {}).items():
            for each in self._where(child, **{column: row["id"]}):
                self._delete(child, each)
        if column := _SET_NULL.get(table):
            for ticket in self._where("tickets", **{column: row["id"]}):
                self._update(ticket, **{column: None})


def _row(table: str, values: tuple[object, ...]) -> Row:
    return dict(zip(_COLUMNS[table].split(), values, strict=True))


async def compare(teams: list[TeamModel], member: Any, name: str) -> int:
    """Compare all tables, views and searches of a member with the model; return the number of rows.

    :param member: a client that asks only this member.
    :raises ClusterFailed: if they differ.
    """
    total = 0
    for table, columns in _COLUMNS.items():
        rows = await member.query(Tracker.rows(table, columns.split()), timeout=WAIT_TIMEOUT)
        found = Counter(map(tuple, rows))
        wanted = Counter(tuple(row.values()) for team in teams for row in team.rows(table))
        if found != wanted:
            lacking = list(wanted - found)
            extra = list(found - wanted)
            raise ClusterFailed(f"{table} of {name} lacks {lacking[:3]}, and should not have {extra[:3]}")
        total += len(rows)

    tickets = [ticket for team in teams for ticket in team.rows("tickets")]
    for word in _WORDS:
        hits = await member.query(Tracker.search(word), timeout=WAIT_TIMEOUT)
        if hits != sorted(each["id"] for each in tickets if word in each["title"].split()):
            raise ClusterFailed(f"at {name}, a search for {word} finds other tickets than in the model")
    return total
