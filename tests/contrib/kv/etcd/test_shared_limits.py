"""The status reports clients that use up the watches."""

from __future__ import annotations

from typing import Any

from tests.contrib.kits.kv.etcd_wire import EtcdCase
from tests.kits.web.hosts import problems
from zlayer_consensus.daemon._api._web._errors import ErrorResponses
from zlayer_consensus.errors import Overloaded


class SharedLimitTests(EtcdCase):
    connections = 16

    def texts(self, **components: Any) -> dict[str, str]:
        return {each.kind: each.text for each in problems(**components)}

    def test_overload_is_reported_as_a_problem_for_one_minute(self) -> None:
        site = self.sites[self.node.node_id]
        errors: ErrorResponses = site.render_error.__self__
        self.assertEqual(self.texts(errors=errors, site=site), {})
        self.assertEqual([self.watch("a").status for _ in range(10)][-1], 503)
        self.cluster.run(59, step=0.5)
        text = "9 of 9 possible watches; the client 192.0.2.1 has the most, 9"
        self.assertIn(text, self.texts(errors=errors, site=site)["overloaded"])
        errors.response(Overloaded("reads", 7), None)
        self.cluster.run(59, step=0.5)
        self.assertIn("the queue of reads is full (limit 7)", self.texts(errors=errors, site=site)["overloaded"])
        self.cluster.run(2, step=0.5)
        self.assertEqual(self.texts(errors=errors, site=site), {})
