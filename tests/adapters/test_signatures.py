"""Tests that the ``blocking`` and ``aio`` classes have the same methods and parameters as the Twisted ones."""

import inspect
from typing import Any, Unpack, get_type_hints

import pytest

from tests.kits.cases.signatures import (
    ADMINISTRATION,
    assert_same_arguments,
    assert_same_methods,
    parameters,
    plain_methods,
)
from zlayer_consensus import ConsensusNode, Leadership, MemberCalls, aio, blocking, client, node_service
from zlayer_consensus.node import ProposeOptions

CLASSES: dict[str, tuple[type, set[str]]] = {
    "MemberCalls": (MemberCalls, set()),
    "ApplicationClient": (client.ApplicationClient, ADMINISTRATION),
    "Leadership": (Leadership, set()),
}
"""For each class, the Twisted class that it wraps and the methods that it leaves out."""


@pytest.mark.parametrize("module", [blocking, aio])
@pytest.mark.parametrize("name", CLASSES)
def test_wrapper_class_has_same_methods_and_parameters_as_twisted_class(module: Any, name: str) -> None:
    assert_same_methods(getattr(module, name), *CLASSES[name])


@pytest.mark.parametrize("module", [blocking, aio])
def test_client_takes_the_same_arguments_as_the_twisted_client(module: Any) -> None:
    assert_same_arguments(module.ApplicationClient, client.ApplicationClient)


@pytest.mark.parametrize("module", [blocking, aio])
def test_node_takes_the_same_arguments_as_the_twisted_node(module: Any) -> None:
    assert parameters(module.Node, without=("wait",)) == parameters(node_service, without=("reactor",))
    contract = set(dir(blocking.MemberCalls))
    own = {"changes", "from_environment", "propose", *contract}
    for name in {each for each in dir(blocking.Node) if not each.startswith("_")} - own:
        ours, original = getattr(module.Node, name), getattr(ConsensusNode, name)
        if inspect.isfunction(original):
            assert parameters(ours) == parameters(original), name


def test_twisted_node_only_adds_forward_to_the_calls_for_members() -> None:
    for name, declared in inspect.getmembers(MemberCalls, inspect.isfunction):
        assert parameters(getattr(ConsensusNode, name), without=("forward",)) == parameters(declared), name


@pytest.mark.parametrize("module", [blocking, aio])
def test_propose_of_a_node_declares_the_options_of_the_twisted_node(module: Any) -> None:
    assert get_type_hints(module.Node.propose)["options"] == Unpack[ProposeOptions]
    _self, _request, *options = inspect.signature(ConsensusNode.propose).parameters
    assert options == list(ProposeOptions.__annotations__)


@pytest.mark.parametrize("name", [*CLASSES, "Node"])
def test_every_method_of_aio_that_has_to_be_awaited_is_a_coroutine_function(name: str) -> None:
    """Mocks and decorators for retries decide by this whether to await a method."""
    assert plain_methods(getattr(aio, name)) <= {"at", "changes", "watch", "while_leader"}
