"""The tests on the pages about testing and releases pass, and find the mistakes that they are meant for."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from hypothesis import Phase, settings

from tests import ROOT
from tests.kits.applications.order_book import COMMANDS, Buy, Order, Shop, shop_with, take_items
from tests.kits.examples import example
from tests.kits.shell_blocks import PAGES
from tests.kits.system import child_environment

pytestmark = pytest.mark.slow


def blocks(language: str) -> list[str]:
    text = "\n".join(PAGES[page].read_text(encoding="utf-8") for page in ("testing", "releases"))
    found = re.findall(rf"(?m)^\.\. code-block:: {language}\n((?:\n|   .*\n)+)", text)
    return [textwrap.dedent(each).strip("\n") for each in found]


def module_with(**names: Any) -> ModuleType:
    module = ModuleType("stand_in")
    vars(module).update(names)
    return module


@pytest.fixture
def page(monkeypatch: pytest.MonkeyPatch) -> Callable[..., dict[str, Any]]:
    """Return a function that runs the page's fragments with other values for some names, and returns all names."""
    stock = example("stock")

    def run(last_release: Any = stock, **replaced: Any) -> dict[str, Any]:
        monkeypatch.setitem(sys.modules, "stock", module_with(**vars(stock) | replaced))
        names: dict[str, Any] = {"__name__": __name__, "last_release": last_release}
        for block in blocks("python"):
            if not block.startswith('"""'):
                exec(block, names)
        return names

    return run


def run_generated(names: dict[str, Any]) -> None:
    repeatable = settings(database=None, deadline=None, derandomize=True, max_examples=100, phases=[Phase.generate])
    repeatable(names["test_no_command_stops_the_cluster"])()


@pytest.mark.parametrize(
    "name",
    [
        "leader_that_was_cut_off_catches_up",
        "delivery_counts_although_its_result_is_lost",
        "upgrade_from_the_last_release",
    ],
)
def test_test_on_the_page_passes(page: Any, name: str) -> None:
    page()[f"test_{name}"]()


def test_generated_commands_pass_for_correct_programs(page: Any) -> None:
    run_generated(page())
    run_generated(page(Add=COMMANDS, application=shop_with()))


def test_generated_commands_find_a_key_error_for_an_unknown_item(page: Any) -> None:
    def take(shop: Shop, command: Buy) -> None:
        if all(shop.stock[item] for item in command.items):
            take_items(shop, command)

    with pytest.raises(KeyError):
        run_generated(page(Add=COMMANDS, application=shop_with(take=take)))


def test_generated_commands_find_an_index_error_for_an_empty_basket(page: Any) -> None:
    def note(_shop: Shop, order: Order) -> str:
        return order.items[0]

    with pytest.raises(IndexError):
        run_generated(page(Add=COMMANDS, application=shop_with(note=note)))


def test_upgrade_finds_a_change_of_apply_without_a_new_version(page: Any) -> None:
    last_release = module_with(application=shop_with(), Add=lambda customer, _count: Buy(customer, []))
    names = page(last_release, application=shop_with(note=lambda *_: "gift wrap"))
    with pytest.raises(AssertionError, match=r"differ after Buy.*different releases.*raise Application\(version"):
        names["test_upgrade_from_the_last_release"]()


_FILTERED = """\
import time

from prometheus_client import Counter

from tests.kits.applications.order_book import Buy, shop_with
from zlayer_consensus.testing import Cluster

SOLD = Counter("sold", "", ["to"])

def buy(note):
    with Cluster(shop_with(note=note)) as cluster:
        cluster.propose(Buy("ann", []))

def test_clock():
    buy(lambda shop, order: time.time() > 0)

def test_metric():
    buy(lambda shop, order: SOLD.labels(order.customer).inc())
"""


def test_filters_on_the_page_fail_a_test_for_the_clock_but_not_for_a_metric(tmp_path: Path) -> None:
    pytest.importorskip("prometheus_client")
    [configuration] = blocks("toml")
    (tmp_path / "pyproject.toml").write_text(configuration)
    (tmp_path / "test_filtered.py").write_text(_FILTERED)

    environment = child_environment() | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q"]
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "FAILED test_filtered.py::test_clock" in ended.stdout
    assert "1 failed, 1 passed in" in ended.stdout
