"""Validation of decoded messages and file headers."""

from typing import Annotated, Any, NamedTuple

from msgspec import Struct
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus._encoding.validation import U64, printable, validate


class Row(NamedTuple):
    number: U64
    text: Annotated[str, printable(8)]


class Header(Struct, forbid_unknown_fields=True):
    data: bytes
    rows: tuple[Row, ...] = ()


class ValidateTests(SynchronousTestCase):
    def error(self, plain: Any) -> str:
        return str(self.assertRaises(ValueError, validate, plain, Header, "header"))

    def test_valid_plain_data_is_converted_to_the_declared_type(self) -> None:
        found = validate({"data": b"x", "rows": [[(1 << 64) - 1, "text"]]}, Header)
        self.assertEqual(found, Header(b"x", (Row((1 << 64) - 1, "text"),)))
        self.assertIs(type(found.rows[0]), Row)

    def test_base64_text_is_not_accepted_as_bytes(self) -> None:
        self.assertEqual(self.error({"data": "eA=="}), "header.data: expected `bytes`, got `str`")

    def test_error_message_gives_the_path_of_an_invalid_nested_value(self) -> None:
        error = self.error({"data": b"", "rows": [[1, ""], [True, ""]]})
        self.assertEqual(error, "header.rows[1][0]: expected `int`, got `bool`")

    def test_validation_rule_is_applied_to_every_list_item(self) -> None:
        error = self.error({"data": b"", "rows": [[1, ""], [2, "a\nb"]]})
        self.assertEqual(error, "header.rows[...].text: must be at most 8 printable characters")

    def test_unknown_key_is_escaped_and_shortened_in_the_error_message(self) -> None:
        error = self.error({"data": b"", "a\nb" + "c" * 5000: 1})
        self.assertIn("a\\nb", error)
        self.assertLess(len(error), 300)

    def test_validation_rule_inside_an_unsupported_container_raises_type_error(self) -> None:
        """``Row`` has a rule for its text, and ``validate`` cannot apply rules to the values of a dict."""
        self.assertRaises(TypeError, validate, {}, dict[str, Row])
