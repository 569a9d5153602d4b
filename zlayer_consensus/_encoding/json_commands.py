"""Writes a command as the JSON with which a client proposes exactly that command."""

from __future__ import annotations

import json
from typing import Any

from ..errors import ConversionError
from .json import EXACT_NUMBERS, check_count_of_values, parse_json
from .plain import Problem
from .raft_types import RaftTypes
from .typed import ANY, IS_REPEATABLE, TypedCodec, to_json
from .typed.compare import compare


class NoJson(Exception):
    """A command cannot be proposed in JSON. The text says why."""


class JsonCommands:
    """Converts the commands of an application. This runs their constructors and validators."""

    def __init__(self, types: RaftTypes) -> None:
        self._types = types
        self._open = frozenset(types.signatures(queries=False))
        codec = types.client_command_codec
        self._form = codec.form if isinstance(codec, TypedCodec) else ANY

    def body_of(self, command: Any) -> dict[str, Any]:
        """Return the arguments that ``zconsensus propose`` takes. They are converted back, as a node would do it.

        :raises NoJson: if a node would refuse it, or make another command of it.
        """
        if self._types.client_commands is not Any and type(command).__name__ not in self._open:
            raise NoJson("it is not of a class in client_commands")

        try:
            call = to_json(self._form, command, as_input=True)
            self._check(command, json.dumps(call).encode())
        except Problem as problem:
            raise NoJson(f"it has no exact JSON: {problem.at('command')}") from problem
        except ConversionError as error:
            raise NoJson(f"it has no exact JSON: {error.problem}") from error
        except Exception as error:  # such as a number that is too long; and the application's __eq__ may raise anything
            raise NoJson(f"it has no exact JSON: {error}") from error

        if type(call) is dict and len(call) == 1:
            [body] = call.values()
            if type(body) is dict:
                return body
        raise NoJson("it is not a name with arguments")

    def _check(self, command: Any, data: bytes) -> None:
        check_count_of_values(data)
        token = IS_REPEATABLE.set(True)
        try:
            again = self._types.client_command_codec.from_json(parse_json(data, EXACT_NUMBERS))
        finally:
            IS_REPEATABLE.reset(token)

        compare(command, again)
        if self._types.encode_request(again) != self._types.encode_request(command):
            raise ValueError("it would come back as another command, for example with more fields that count as set")
