"""The error for a class that only has the name of the declared one says so, and names both modules."""

from __future__ import annotations

from dataclasses import make_dataclass
from enum import Enum, Flag
from typing import Any

import pytest

from zlayer_consensus import ConversionError, declare_raft_types

EXPECTED = r"expected shop\.Add, got another class with that name, __main__\.Add; .* imported twice"


def record_in(module: str) -> Any:
    kind = make_dataclass("Add", [("step", int)])
    kind.__module__ = module
    return kind


def test_command_of_a_module_that_was_imported_twice_is_explained() -> None:
    declared = record_in("shop")
    command = record_in("__main__")(1)
    for request, value in ((declared, command), (declared | int, command), (list[declared], [command])):  # type: ignore[valid-type]
        with pytest.raises(ConversionError, match=EXPECTED):
            declare_raft_types(request).encode_request(value)


@pytest.mark.parametrize("base", [Enum, Flag])
def test_enum_of_a_module_that_was_imported_twice_is_explained(base: Any) -> None:
    types = declare_raft_types(base("Add", "ONE", module="shop"))
    with pytest.raises(ConversionError, match=EXPECTED):
        types.encode_request(base("Add", "ONE", module="__main__").ONE)
