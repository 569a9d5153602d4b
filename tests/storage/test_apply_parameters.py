"""``apply`` takes the context or does not; a function that could do both is refused."""

from functools import partial, wraps
from typing import Any

import pytest

from zlayer_consensus import Application, FunctionStateMachine, MemStateMachine
from zlayer_consensus.storage import ApplyContext
from zlayer_consensus.testing import Cluster


def optional(stock: list[Any], item: str, dry_run: object = False) -> None:
    stock.append(type(dry_run).__name__)


def required(stock: list[Any], item: str, dry_run: object) -> None:
    optional(stock, item, dry_run)


def keyword_only(stock: list[Any], item: str, *, dry_run: object = False) -> None:
    optional(stock, item, dry_run)


def passing_on(*arguments: Any) -> None:
    required(*arguments)


@wraps(required)
def decorated(*arguments: Any) -> None:
    required(*arguments)


@wraps(required)
def supplying_the_third(stock: list[Any], item: str) -> None:
    required(stock, item, "database")


@wraps(keyword_only)
def taking_the_context(stock: list[Any], item: str, context: ApplyContext) -> None:
    keyword_only(stock, item, dry_run=context)


class Shop:
    def __call__(self, stock: list[Any], item: str, dry_run: object = False) -> None:
        pass


@pytest.mark.parametrize("apply", [optional, partial(optional), Shop(), Shop().__call__])
@pytest.mark.parametrize("declare", [FunctionStateMachine, MemStateMachine])
def test_optional_third_parameter_is_refused_with_both_corrections(declare: Any, apply: Any) -> None:
    advice = r"dry_run is meant for the context, remove its default.*\* before dry_run"
    with pytest.raises(TypeError, match=advice):
        declare([], apply)


def test_any_number_of_arguments_is_refused() -> None:
    with pytest.raises(TypeError, match=r"could take both.*take exactly \(state, command, context\)"):
        FunctionStateMachine([], passing_on)


@pytest.mark.parametrize(
    ("apply", "third"),
    [
        (required, ApplyContext),
        (decorated, ApplyContext),
        (supplying_the_third, str),
        (taking_the_context, ApplyContext),
        (keyword_only, bool),
        (partial(optional, dry_run=False), bool),
    ],
)
def test_corrected_function_gets_the_context_only_if_it_requires_it(apply: Any, third: type) -> None:
    with Cluster(Application(lambda: FunctionStateMachine([], apply)), 1) as cluster:
        cluster.propose("pear")
        assert cluster.read_state(list) == [third.__name__]


def test_other_functions_may_have_optional_parameters() -> None:
    def start(state: list[str], context: object, verbose: bool = False) -> None:
        pass

    FunctionStateMachine([], required, on_new_cluster=start)
