"""What a call with a session has to give: its cluster, and each field that the node would make anew."""

from __future__ import annotations

import json
from typing import Any
from uuid import UUID, uuid4

import cbor2
import pydantic

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.simulated_nodes.applications import ApplicationTestCase
from tests.kits.simulated_nodes.disasters import back_up_directory, restore
from tests.kits.web.hosts import client_resource
from tests.kits.web.sessions import session_headers
from tests.kits.web.wire import Wire, codes_of
from zlayer_consensus._calls.protocol import CallKind
from zlayer_consensus.daemon import TimeBudget
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._assembly import client_site


class Line(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4)


class Order(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4)
    lines: list[Line] = pydantic.Field(default_factory=list)
    notes: list[str] | None = pydantic.Field(default_factory=list)


def _count(state: dict[str, int], _order: Order) -> int:
    state["orders"] += 1
    return state["orders"]


TYPES = zc.declare_raft_types(Order, int, client_commands=Order)
SHOP = function_application({"orders": 0}, _count, TYPES, name="shop")
ORDER = {"id": str(UUID(int=1))}


class SessionTestCase(ApplicationTestCase):
    """Sends its requests to a follower."""

    def setUp(self) -> None:
        self.start(SHOP, 1, 2, 3)
        self.serve()

    def serve(self) -> None:
        self.cluster.leader()
        clock = self.cluster.clock
        self.site = client_site(parse(BOOTSTRAP), clock, 40, TimeBudget(clock))
        client_resource(self.cluster.followers()[0], SHOP, clock, Components(site=self.site)).serve_at(self.site)
        self.cluster.settle()

    def post(self, path: str, body: bytes, headers: dict[str, str]) -> Wire:
        fields = {"Host": "localhost", "Content-Length": str(len(body)), "Content-Type": "application/json", **headers}
        lines = [f"POST /v1/{path} HTTP/1.1", *map(": ".join, fields.items()), "", ""]
        wire = Wire(self.site, "\r\n".join(lines).encode() + body)
        self.cluster.until(lambda: wire.is_complete)
        wire.hang_up()
        return wire

    def open_session(self) -> dict[str, str]:
        return session_headers(self.post("sessions", b"{}", {}).json)

    def order(self, fields: dict[str, Any], headers: dict[str, str]) -> Wire:
        return self.post("calls/Order", json.dumps(fields).encode(), headers)

    def orders(self) -> int:
        count: int = self.cluster.result(self.cluster.leader().read_state(lambda state: state["orders"]))
        return count


class ClusterIdTests(SessionTestCase):
    def test_reply_that_opens_a_session_has_the_id_of_the_cluster(self) -> None:
        self.assertEqual(self.post("sessions", b"{}", {}).json["cluster_id"], self.cluster.leader().cluster_id.hex())

    def test_call_in_json_is_refused_without_it(self) -> None:
        headers = self.open_session()
        del headers["X-ZLayer-Cluster"]
        wire = self.order(ORDER, headers)
        self.assertEqual(
            (wire.status, wire.json["code"], wire.json["attributes"]["field"]),
            (400, "invalid_header", "X-ZLayer-Cluster"),
        )
        self.assertEqual(self.orders(), 0)

    def test_batch_is_refused_without_it_if_a_call_has_a_session(self) -> None:
        opened = self.post("sessions", b"{}", {}).json
        data = TYPES.client_command_codec.encode(Order())
        without_session = [CallKind.COMMAND.value, data, 5000, 0, 0]
        both = cbor2.dumps([without_session, [CallKind.COMMAND.value, data, 5000, opened["session"], 1]])
        headers = {"Content-Type": "application/cbor", "X-ZLayer-Application": "shop"}

        wire = self.post("calls", both, headers)
        self.assertEqual((wire.status, wire.json["attributes"]["field"], self.orders()), (400, "X-ZLayer-Cluster", 0))
        self.assertEqual(codes_of(self.post("calls", cbor2.dumps([without_session]), headers)), [""])
        self.assertEqual(
            codes_of(self.post("calls", both, headers | {"X-ZLayer-Cluster": opened["cluster_id"]})), ["", ""]
        )

    def test_caller_of_the_old_cluster_is_refused_although_its_session_id_was_issued_again(self) -> None:
        self.cluster.power_failure(1)
        backup = back_up_directory(self.cluster.disks[1])
        self.restart(1)
        self.serve()
        old_sessions = [self.open_session() for _ in range(8)]

        restore(self.cluster, backup, 1, 2, 3, time_ms=0)
        for node_id in (1, 2, 3):
            self.cluster.make(node_id)
        self.serve()
        new = self.open_session()
        [old] = [each for each in old_sessions if each["X-ZLayer-Session"] == new["X-ZLayer-Session"]]
        self.assertEqual(self.order(ORDER, new).json, {"result": 1})
        self.assertEqual(self.order(ORDER, old).json["code"], "wrong_cluster")


class MadeFieldTests(SessionTestCase):
    def test_field_whose_default_differs_each_time_has_to_be_given(self) -> None:
        session = self.open_session()
        for fields in ({}, ORDER | {"lines": [{}]}):
            wire = self.order(fields, session)
            self.assertEqual(wire.status, 400)
            self.assertIn("the field 'id' is missing; a call with a session has to give it", wire.json["message"])
        self.assertEqual(self.orders(), 0)

    def test_empty_containers_may_be_left_out_and_a_repetition_is_the_same_command(self) -> None:
        session = self.open_session()
        self.assertEqual([self.order(ORDER, session).json for _ in range(2)], [{"result": 1}] * 2)

    def test_call_without_a_session_may_leave_it_out(self) -> None:
        self.assertEqual(self.order({"lines": [{}]}, {}).json, {"result": 1})
