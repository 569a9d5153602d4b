"""Tests that the store's ``blocking`` and ``aio`` classes have the same methods and parameters as the Twisted ones."""

from typing import Any

import pytest

from tests.kits.cases.signatures import (
    ADMINISTRATION,
    assert_same_arguments,
    assert_same_methods,
    plain_methods,
)
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import aio, blocking

CLASSES = ["KeyValueClient", "LocalClient", "WatchStream", "Lease", "Lock", "Election"]
LEFT_OUT = {
    aio.KeyValueClient: ADMINISTRATION,
    blocking.KeyValueClient: ADMINISTRATION,
    blocking.Lock: {"run"},  # a thread cannot be cancelled
}


@pytest.mark.parametrize("module", [blocking, aio])
@pytest.mark.parametrize("name", CLASSES)
def test_wrapper_class_has_same_methods_and_parameters_as_twisted_class(module: Any, name: str) -> None:
    ours = getattr(module, name)
    assert_same_methods(ours, getattr(kv, name), LEFT_OUT.get(ours, set()))


@pytest.mark.parametrize("module", [blocking, aio])
@pytest.mark.parametrize("name", ["KeyValueClient", "LocalClient"])
def test_client_takes_the_same_arguments_as_the_twisted_client(module: Any, name: str) -> None:
    assert_same_arguments(getattr(module, name), getattr(kv, name))


@pytest.mark.parametrize("name", CLASSES)
def test_every_method_of_aio_that_has_to_be_awaited_is_a_coroutine_function(name: str) -> None:
    """Mocks and decorators for retries decide by this whether to await a method."""
    assert plain_methods(getattr(aio, name)) <= {"at", "election", "lease", "lock", "observe", "scan", "watch"}
