"""The types of the bundled applications reach the code that calls them."""

import pytest

from tests.kits.type_checks import assert_types_are_right


@pytest.mark.slow
def test_mypy_infers_the_types_of_right_uses_and_reports_wrong_ones() -> None:
    assert_types_are_right("tests/contrib/kv/typed_uses.py", "tests/contrib/replicated/typed_uses.py")
