"""A bookshop in SQLite, through SQLAlchemy. Run it with: zconsensus dev bookshop:Bookshop"""

from books import Author, Book
from sqlalchemy import select

from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase


class Bookshop(ReplicatedDatabase):
    migrations = {
        "tables": """
            CREATE TABLE authors (id INTEGER NOT NULL, name VARCHAR NOT NULL, PRIMARY KEY (id), UNIQUE (name));
            CREATE TABLE books (
                id INTEGER NOT NULL, title VARCHAR NOT NULL, author_id INTEGER NOT NULL,
                PRIMARY KEY (id), UNIQUE (title), FOREIGN KEY(author_id) REFERENCES authors (id)
            );
        """,
    }

    @replicated.command
    def add(self, title: str, author: str) -> int:
        session = self.db.session
        known = session.scalar(select(Author).filter_by(name=author))
        book = Book(title=title, author=known or Author(name=author))
        session.add(book)
        session.flush()
        return book.id

    @replicated.query
    def titles(self, author: str) -> list[str]:
        books = select(Book).join(Book.author).where(Author.name == author).order_by(Book.title)
        return [book.title for book in self.db.session.scalars(books)]
