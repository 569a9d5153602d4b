"""Tests that the ``blocking`` and ``aio`` classes have the same methods and parameters as the Twisted ones."""

import inspect
from typing import Any, Unpack, get_type_hints

import pytest

from zlayer_consensus import ConsensusNode, Leadership, MemberCalls, aio, blocking, client, node_service
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import blocking as kv_blocking
from zlayer_consensus.node import ProposeOptions

ADMINISTRATION = {"check_writes", "cluster", "create_cluster"}
CLASSES: dict[str, tuple[type, set[str]]] = {
    "MemberCalls": (MemberCalls, set()),
    "ApplicationClient": (client.ApplicationClient, ADMINISTRATION),
    "KeyValueClient": (kv.KeyValueClient, ADMINISTRATION),
    "LocalClient": (kv.LocalClient, set()),
    "WatchStream": (kv.WatchStream, set()),
    "Lease": (kv.Lease, set()),
    "Lock": (kv.Lock, set()),
    "Election": (kv.Election, set()),
    "Leadership": (Leadership, set()),
}
"""For each class, the Twisted class that it wraps and the methods that it leaves out."""


def parameters(function: Any, without: tuple[str, ...] = ()) -> list[tuple[object, ...]]:
    found = inspect.signature(function).parameters.values()
    return [(each.name, each.kind, each.default) for each in found if each.name not in without]


@pytest.mark.parametrize("module", [blocking, aio])
@pytest.mark.parametrize("name", CLASSES)
def test_wrapper_class_has_same_methods_and_parameters_as_twisted_class(module: Any, name: str) -> None:
    ours, (original, left_out) = getattr(module, name), CLASSES[name]
    if ours is kv_blocking.Lock:
        left_out = {"run"}  # a thread cannot be cancelled
    names = {each for each in dir(original) if not each.startswith("_")}
    assert names - set(dir(ours)) == left_out
    for each in names - left_out:
        if inspect.isfunction(getattr(original, each)):
            only_twisted = ("node_id",) if each == "snapshot" else ()
            assert parameters(getattr(ours, each)) == parameters(getattr(original, each), only_twisted), each


@pytest.mark.parametrize("module", [blocking, aio])
@pytest.mark.parametrize("name", [name for name in CLASSES if name.endswith("Client")])
def test_client_takes_the_same_arguments_as_the_twisted_client(module: Any, name: str) -> None:
    original, _ = CLASSES[name]
    assert parameters(getattr(module, name)) == parameters(original, without=("reactor", "clock", "agent"))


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
    methods = dict(inspect.getmembers(getattr(aio, name), inspect.isfunction))
    plain = {each for each in methods if each[0] != "_" and not inspect.iscoroutinefunction(methods[each])}
    assert plain <= {"at", "changes", "election", "lease", "lock", "observe", "scan", "watch", "while_leader"}
