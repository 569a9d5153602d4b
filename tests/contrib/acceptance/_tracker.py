"""Two releases of an issue tracker, which uses SQLAlchemy on a ``ReplicatedDatabase``. The nodes import this module.

SQLite does much of its work: triggers keep a counter, a history and a search index, and foreign keys cascade.
"""

from __future__ import annotations

from sqlalchemy import Column, ForeignKey, Table, column, delete, select, table, text, update
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from zlayer_consensus import DomainError
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

_TABLES = """
CREATE TABLE teams (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE) STRICT;
CREATE TABLE users (
    id INTEGER PRIMARY KEY,
    team INTEGER NOT NULL REFERENCES teams ON DELETE CASCADE,
    name TEXT NOT NULL,
    UNIQUE (team, name)
);
CREATE TABLE projects (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    team INTEGER NOT NULL REFERENCES teams ON DELETE CASCADE,
    name TEXT NOT NULL
);
CREATE TABLE memberships (
    project INTEGER REFERENCES projects ON DELETE CASCADE,
    user INTEGER REFERENCES users ON DELETE CASCADE,
    PRIMARY KEY (project, user)
) WITHOUT ROWID;
CREATE TABLE milestones (id INTEGER PRIMARY KEY, project INTEGER NOT NULL REFERENCES projects ON DELETE CASCADE);
CREATE TABLE tickets (
    id INTEGER PRIMARY KEY,
    project INTEGER NOT NULL REFERENCES projects ON DELETE CASCADE,
    milestone INTEGER REFERENCES milestones ON DELETE SET NULL,
    assignee INTEGER REFERENCES users ON DELETE SET NULL,
    title TEXT NOT NULL,
    priority INTEGER NOT NULL CHECK (priority BETWEEN 1 AND 3),
    state TEXT NOT NULL DEFAULT 'open',
    comment_count INTEGER NOT NULL DEFAULT 0
);
CREATE TABLE comments (
    id INTEGER PRIMARY KEY,
    ticket INTEGER NOT NULL REFERENCES tickets ON DELETE CASCADE,
    author INTEGER NOT NULL REFERENCES users ON DELETE CASCADE,
    body TEXT NOT NULL,
    written_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP,
    token BLOB NOT NULL DEFAULT (randomblob(8))
);
CREATE INDEX comments_by_ticket ON comments (ticket);
CREATE TABLE labels (
    id INTEGER PRIMARY KEY,
    team INTEGER NOT NULL REFERENCES teams ON DELETE CASCADE,
    name TEXT NOT NULL,
    UNIQUE (team, name)
);
CREATE TABLE ticket_labels (
    ticket INTEGER REFERENCES tickets ON DELETE CASCADE,
    label INTEGER REFERENCES labels ON DELETE CASCADE,
    PRIMARY KEY (ticket, label)
);
CREATE TABLE watchers (
    ticket INTEGER REFERENCES tickets ON DELETE CASCADE,
    user INTEGER REFERENCES users ON DELETE CASCADE,
    PRIMARY KEY (ticket, user)
) WITHOUT ROWID;
CREATE TABLE history (ticket INTEGER NOT NULL REFERENCES tickets ON DELETE CASCADE, state TEXT, assignee INTEGER);
CREATE VIRTUAL TABLE titles USING fts5(title);
"""

_ON_TICKETS = """
CREATE INDEX open_tickets ON tickets (project, priority) WHERE state = 'open';
CREATE VIEW backlogs AS SELECT project, count(*) AS tickets FROM tickets WHERE state = 'open' GROUP BY project;
CREATE VIEW workloads AS
    SELECT users.id AS user, coalesce(sum(priority), 0) AS load
    FROM users LEFT JOIN tickets ON assignee = users.id AND state = 'open' GROUP BY users.id;
CREATE TRIGGER ticket_added AFTER INSERT ON tickets BEGIN
    INSERT INTO titles (rowid, title) VALUES (new.id, new.title);
END;
CREATE TRIGGER ticket_renamed AFTER UPDATE OF title ON tickets BEGIN
    UPDATE titles SET title = new.title WHERE rowid = new.id;
END;
CREATE TRIGGER ticket_deleted AFTER DELETE ON tickets BEGIN
    DELETE FROM titles WHERE rowid = old.id;
END;
CREATE TRIGGER ticket_changed AFTER UPDATE ON tickets
WHEN new.state != old.state OR new.assignee IS NOT old.assignee BEGIN
    INSERT INTO history VALUES (new.id, new.state, new.assignee);
END;
CREATE TRIGGER comment_added AFTER INSERT ON comments BEGIN
    SELECT raise(ABORT, 'the ticket is closed') FROM tickets WHERE id = new.ticket AND state = 'closed';
    UPDATE tickets SET comment_count = comment_count + 1 WHERE id = new.ticket;
    INSERT OR IGNORE INTO watchers VALUES (new.ticket, new.author);
END;
CREATE TRIGGER comment_deleted AFTER DELETE ON comments BEGIN
    UPDATE tickets SET comment_count = comment_count - 1 WHERE id = old.ticket;
END;
"""
"""What refers to the table ``tickets``, and so has to be created again when that is rebuilt."""

_REBUILD_TICKETS = f"""
DROP VIEW backlogs;
DROP VIEW workloads;
DROP TRIGGER comment_added;
DROP TRIGGER comment_deleted;
CREATE TABLE new_tickets (
    id INTEGER PRIMARY KEY,
    project INTEGER NOT NULL REFERENCES projects ON DELETE CASCADE,
    milestone INTEGER REFERENCES milestones ON DELETE SET NULL,
    assignee INTEGER REFERENCES users ON DELETE SET NULL,
    title TEXT NOT NULL,
    priority INTEGER NOT NULL CHECK (priority BETWEEN 1 AND 5),
    state TEXT NOT NULL DEFAULT 'open',
    comment_count INTEGER NOT NULL DEFAULT 0
);
INSERT INTO new_tickets SELECT * FROM tickets;
DROP TABLE tickets;
ALTER TABLE new_tickets RENAME TO tickets;
{_ON_TICKETS}
"""


class _Base(DeclarativeBase):
    pass


def _links(name: str, **targets: str) -> Table:
    columns = [Column(each, ForeignKey(f"{target}.id"), primary_key=True) for each, target in targets.items()]
    return Table(name, _Base.metadata, *columns)


class Team(_Base):
    __tablename__ = "teams"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]


class User(_Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)
    team: Mapped[int] = mapped_column(ForeignKey("teams.id"))
    name: Mapped[str]


class Label(_Base):
    __tablename__ = "labels"
    id: Mapped[int] = mapped_column(primary_key=True)
    team: Mapped[int] = mapped_column(ForeignKey("teams.id"))
    name: Mapped[str]


class Milestone(_Base):
    __tablename__ = "milestones"
    id: Mapped[int] = mapped_column(primary_key=True)
    project: Mapped[int] = mapped_column(ForeignKey("projects.id"))


class Project(_Base):
    __tablename__ = "projects"
    id: Mapped[int] = mapped_column(primary_key=True)
    team: Mapped[int] = mapped_column(ForeignKey("teams.id"))
    name: Mapped[str]
    members: Mapped[list[User]] = relationship(secondary=_links("memberships", project="projects", user="users"))
    milestones: Mapped[list[Milestone]] = relationship(cascade="all, delete", passive_deletes=True)


class Comment(_Base):
    __tablename__ = "comments"
    id: Mapped[int] = mapped_column(primary_key=True)
    ticket: Mapped[int] = mapped_column(ForeignKey("tickets.id"))
    author: Mapped[int] = mapped_column(ForeignKey("users.id"))
    body: Mapped[str]


class Ticket(_Base):
    __tablename__ = "tickets"
    id: Mapped[int] = mapped_column(primary_key=True)
    project: Mapped[int] = mapped_column(ForeignKey("projects.id"))
    milestone: Mapped[int | None] = mapped_column(ForeignKey("milestones.id"))
    assignee: Mapped[int | None] = mapped_column(ForeignKey("users.id"))
    title: Mapped[str]
    priority: Mapped[int]
    state: Mapped[str] = mapped_column(server_default="open")
    comment_count: Mapped[int] = mapped_column(server_default="0")
    labels: Mapped[list[Label]] = relationship(secondary=_links("ticket_labels", ticket="tickets", label="labels"))


_MODELS = {each.__tablename__: each for each in (User, Label, Milestone, Project, Ticket, Comment)}


class Tracker(ReplicatedDatabase):
    migrations = {"tables": _TABLES + _ON_TICKETS}

    def _insert(self, row: _Base) -> int:
        self.db.session.add(row)
        self.db.session.flush()
        return row.id

    @replicated.command
    def add_team(self, name: str) -> int:
        return self._insert(Team(name=name))

    @replicated.command
    def add_user(self, team: int, name: str) -> int:
        return self._insert(User(team=team, name=name))

    @replicated.command
    def add_project(self, team: int, name: str) -> list[int]:
        """Add a project with all users of the team, and with two milestones; return the ids of all three."""
        users = self.db.session.scalars(select(User).filter_by(team=team)).all()
        project = Project(team=team, name=name, members=users, milestones=[Milestone(), Milestone()])
        return [self._insert(project), *(each.id for each in project.milestones)]

    @replicated.command
    def add_ticket(self, project: int, milestone: int | None, title: str, priority: int) -> int:
        return self._insert(Ticket(project=project, milestone=milestone, title=title, priority=priority))

    @replicated.command
    def add_comment(self, ticket: int, author: int, body: str) -> int:
        return self._insert(Comment(ticket=ticket, author=author, body=body))

    @replicated.command
    def label(self, team: int, ticket: int, name: str) -> int:
        """Give a ticket a label, which is created if the team lacks it; return the label's id."""
        session = self.db.session
        label = session.scalar(select(Label).filter_by(team=team, name=name)) or Label(team=team, name=name)
        found = session.get_one(Ticket, ticket)
        if label not in found.labels:
            found.labels.append(label)
        session.flush()
        return label.id

    @replicated.command
    def edit(self, ticket: int, title: str, assignee: int) -> None:
        """Rename and assign a ticket. If the assignee is not in its project, the refusal undoes the commit."""
        session = self.db.session
        found = session.get_one(Ticket, ticket)
        found.title = title
        session.commit()

        if session.get_one(User, assignee) not in session.get_one(Project, found.project).members:
            raise DomainError("not_a_member", "the assignee is not in the project")
        found.assignee = assignee

    @replicated.command
    def close_milestone(self, milestone: int) -> int:
        """Close the open tickets of a milestone; return their number."""
        closing = update(Ticket).filter_by(milestone=milestone, state="open").values(state="closed")
        return self.db.session.execute(closing).rowcount

    @replicated.command
    def remove(self, kind: str, row: int) -> None:
        """Delete a row. A ticket goes through the ORM's own cascades, and all others only through those of SQLite."""
        session = self.db.session
        if kind == "tickets":
            session.delete(session.get_one(Ticket, row))
        else:
            session.execute(delete(_MODELS[kind]).filter_by(id=row))

    @replicated.query
    def search(self, word: str) -> list[int]:
        found = text("SELECT rowid FROM titles(:word) ORDER BY rowid")
        return list(self.db.session.scalars(found, {"word": word}))

    @replicated.query
    def rows(self, name: str, columns: list[str]) -> list[list[int | str | None]]:
        """Return all rows of a table or a view."""
        return [list(row) for row in self.db.session.execute(select(table(name, *map(column, columns))))]


class NewTracker(Tracker, name="Tracker"):
    migrations = {"five_priorities": _REBUILD_TICKETS}
