"""The state machine of the demo. It counts words, so a command that is lost or applied twice changes its state."""

import re
from collections import Counter
from dataclasses import dataclass, field

import zlayer_consensus as zc


@dataclass
class Words:
    """The state that every member has."""

    counts: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class Count(zc.Command[int]):
    """Count the words of a text. The result is the number of words in it."""

    text: str


@dataclass(frozen=True)
class MostFrequent(zc.Query[dict[str, int]]):
    """Ask for the most frequent words and their counts, or for all words if there is no limit."""

    limit: int | None = None


def words_in(text):
    return re.findall("[a-z]+", text.lower())


def apply(state, command):
    """Every member calls this with the same commands in the same order, so all have the same counts."""
    words = words_in(command.text)
    for word in words:
        state.counts[word] = state.counts.get(word, 0) + 1
    return len(words)


def answer(state, query):
    return dict(Counter(state.counts).most_common(query.limit))


TYPES = zc.declare_raft_types(Count, client_commands=Count, client_queries=MostFrequent)
application = zc.Application(lambda: zc.FunctionStateMachine(Words(), apply), name="words", types=TYPES, query=answer)
