"""The reference has every public name once, and the tables for people who come from elsewhere name what there is."""

import re
import runpy
from collections import Counter
from functools import cache
from typing import Any

import attrs
import pysyncobj  # type: ignore[import-untyped]
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus import ConsensusConfig, ConsensusNode
from zlayer_consensus.client import ConsensusClient

from . import DOCS


@cache
def conf() -> dict[str, Any]:
    return runpy.run_path(str(DOCS / "conf.py"))


class ReferenceTests(SynchronousTestCase):
    def test_every_package_has_its_place(self) -> None:
        """There, ``public`` documents what no page has taken."""
        pages = "".join(page.read_text(encoding="utf-8") for page in DOCS.rglob("*.rst"))
        packages = [package for package, names in conf()["public_names"]().items() if names]
        self.assertEqual(sorted(re.findall(r"^\.\. public:: (\S+)$", pages, re.MULTILINE)), sorted(packages))

    def test_no_name_is_documented_twice(self) -> None:
        names = [name for page in conf()["places"]().values() for name in page]
        times = Counter(id(conf()["resolve"](name)) for name in names)
        self.assertEqual([name for name in names if times[id(conf()["resolve"](name))] > 1], [])


class MigrationTests(SynchronousTestCase):
    def setUp(self) -> None:
        text = (DOCS / "migration.rst").read_text(encoding="utf-8")
        self.rows = re.findall(r"^   \* - (.*?)\n     - (.*?)\n     -", text, re.DOTALL | re.MULTILINE)
        self.assertGreater(len(self.rows), 50)

    def test_ours(self) -> None:
        """Methods of the node and the client are there, and so are the settings."""
        ours = "\n".join(row[1] for row in self.rows)
        kinds = {"node": ConsensusNode, "client": ConsensusClient}
        for kind, name in re.findall(r"``(node|client)\.(\w+)", ours):
            self.assertTrue(name == "wait" or hasattr(kinds[kind], name), f"{kind}.{name}")
        settings = {field.name for field in attrs.fields(ConsensusConfig)}
        self.assertLessEqual(set(re.findall(r"``([a-z]+(?:_[a-z]+)+)``", ours)), settings)

    def test_those_of_pysyncobj(self) -> None:
        theirs = "\n".join(row[0] for row in self.rows[: [row[0] for row in self.rows].index("``etcdctl put``")])
        known = {*dir(pysyncobj), *dir(pysyncobj.SyncObj), *vars(pysyncobj.SyncObjConf())}
        for name in re.findall(r"``@?([a-z]+[A-Z_]\w+)``", theirs):
            self.assertIn(name, known)
