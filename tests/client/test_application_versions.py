"""Clients of an application that are older or newer than its cluster."""

from __future__ import annotations

from dataclasses import field, make_dataclass
from types import SimpleNamespace
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.real_nodes.served_node import served
from zlayer_consensus._access.rights import ANYBODY
from zlayer_consensus._adapters.reactor import private_reactor
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.daemon._api._clients._application import ApplicationCalls
from zlayer_consensus.errors import CommandTooNew, RequestRefused
from zlayer_consensus.testing import Cluster


def release(version: int) -> Any:
    """Return a counter and its classes. Version 2 adds a field to each, and sets it once the count is 2."""

    def declare(name: str, *fields: Any, **options: Any) -> Any:
        return make_dataclass(name, [*fields, *[("new", bool, field(default=False))] * (version - 1)], **options)

    def total(state: list[None], query: object = None) -> Any:
        return result(len(state), *[len(state) >= 2] * (version - 1))

    def count(state: list[None], command: object) -> Any:
        state.append(None)
        return total(state)

    query_base: Any = zc.Query
    result = declare("Total", ("count", int))
    add, get = declare("Add"), declare("Get", bases=(query_base[result],))
    types = zc.declare_raft_types(add, result, client_commands=add, client_queries=get)
    counter: Any = function_application([], count, types=types, query=total, version=version)
    return SimpleNamespace(Add=add, Get=get, application=counter, types=types)


OLD, NEW = release(1), release(2)


def call(address: str, own: Any, value: Any, name: str = "app") -> Any:
    """Send a command or a query from a client with the types of a release."""
    reactor = private_reactor()

    async def send() -> Any:
        client = ApplicationClient(reactor, own.application.replace(name=name), [address], timeout=60)
        try:
            return await (client.query(value) if isinstance(value, zc.Query) else client.propose(value))
        finally:
            await client.close()

    return reactor.call(send)


@pytest.mark.slow
def test_older_client_ignores_new_fields_of_a_result() -> None:
    with served(NEW.application) as address:
        assert call(address, OLD, OLD.Add()).count == call(address, OLD, OLD.Get()).count == 1
        assert call(address, OLD, OLD.Add()).count == call(address, OLD, OLD.Get()).count == 2
        assert call(address, NEW, NEW.Get()).new


@pytest.mark.slow
def test_newer_client_is_refused_only_if_it_sets_an_unknown_field() -> None:
    with served(OLD.application) as address:
        for value in (NEW.Add(new=True), NEW.Get(new=True)):
            with pytest.raises(CommandTooNew, match=r"has version 1 of the application.*unknown field 'new'"):
                call(address, NEW, value)
        assert call(address, NEW, NEW.Add()).count == call(address, NEW, NEW.Get()).count == 1


def test_live_query_of_a_newer_client_is_too_new_if_it_sets_an_unknown_field() -> None:
    with Cluster(OLD.application) as cluster, pytest.raises(CommandTooNew, match="unknown field 'new'"):
        cluster.client(NEW.application).wait_until(NEW.Get(new=True))


def test_unknown_field_is_a_mistake_of_a_client_whose_version_is_not_higher() -> None:
    cluster: Cluster = Cluster(OLD.application.replace(version=2))
    with cluster, pytest.raises(zc.ConversionError, match="unknown field 'new'"):
        cluster.client(NEW.application).propose(NEW.Add(new=True))


@pytest.mark.slow
def test_client_of_another_application_is_refused_even_if_its_types_match() -> None:
    with served(OLD.application) as address:
        for value in (OLD.Add(), OLD.Get()):
            with pytest.raises(RequestRefused, match="application 'seats', but the cluster runs 'app'"):
                call(address, OLD, value, "seats")
        assert call(address, OLD, OLD.Get()).count == 0


def test_upgraded_node_serves_a_new_query_at_once_but_refuses_a_new_command() -> None:
    with Cluster(OLD.application) as cluster:
        cluster.restart(1, NEW.application)
        calls = ApplicationCalls(cluster.node(1), NEW.application)
        assert cluster.wait(calls.query(ANYBODY, NEW.types.client_query_codec.encode(NEW.Get(new=True)), timeout=5))
        command = NEW.types.client_command_codec.encode(NEW.Add(new=True))
        with pytest.raises(CommandTooNew):
            cluster.wait(calls.propose(ANYBODY, command, session=0, sequence=0, timeout=5))
