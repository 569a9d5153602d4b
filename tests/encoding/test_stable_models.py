"""A model in a command keeps its bytes, which say what fields are set. A session recognises a repetition by them."""

from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict

from zlayer_consensus import declare_raft_types


class Address(BaseModel):
    model_config = ConfigDict(frozen=True)
    city: str = ""


class Point(BaseModel):
    x: int


EXPLICIT = Address(city="")


@dataclass
class Send:
    to: Address = EXPLICIT


@dataclass
class Checked:
    to: list[Address]

    def __post_init__(self) -> None:
        """With this, the fields are converted again, to check the constructor."""


COMMANDS: dict[str, Any] = {
    "unset": Address(),
    "set to its default": EXPLICIT,
    "set": Address(city="Bern"),
    "without defaults": Point(x=1),
    "as the default of a field": Send(),
    "equal to the default of a field": Send(Address()),
    "checked by a constructor": Checked([Address(), EXPLICIT]),
}
RECORDED: dict[str, tuple[bytes, bytes]] = {
    "unset": (b"\xa1gAddress\xa0", b"\xa1gAddress\xa2ecity?`Eunsetdcity"),
    "set to its default": (b"\xa1gAddress\xa2dcity`Eunset`", b"\xa1gAddress\xa2dcity`Eunset`"),
    "set": (b"\xa1gAddress\xa1dcitydBern", b"\xa1gAddress\xa2dcitydBernEunset`"),
    "without defaults": (b"\xa1ePoint\xa1ax\x01", b"\xa1ePoint\xa2Eunseta ax\x01"),
    "as the default of a field": (b"\xa1dSend\xa0", b"\xa1dSend\xa1cto?\xa2dcity`Eunset`"),
    "equal to the default of a field": (b"\xa1dSend\xa1bto\xa0", b"\xa1dSend\xa1bto\xa2ecity?`Eunsetdcity"),
    "checked by a constructor": (
        b"\xa1gChecked\xa1bto\x82\xa0\xa2dcity`Eunset`",
        b"\xa1gChecked\xa1bto\x82\xa2ecity?`Eunsetdcity\xa2dcity`Eunset`",
    ),
}
"""The entry in the log and the call of a client, as version 0.10.0 has encoded them."""


def encodings(command: Any) -> tuple[bytes, bytes]:
    types = declare_raft_types(type(command), client_commands=type(command))
    return types.encode_request(command), types.client_command_codec.encode(command)


@pytest.mark.parametrize("name", COMMANDS)
def test_model_in_a_command_has_the_recorded_bytes(name: str) -> None:
    assert encodings(COMMANDS[name]) == RECORDED[name]
