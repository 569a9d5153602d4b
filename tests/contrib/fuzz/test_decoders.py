"""The store's decoders raise only the errors that they declare, and can re-encode what they accept (A-37)."""

from tests.kits.cases import decoders

from .targets import TARGETS


class DecoderTests(decoders.DecoderCases):
    targets = TARGETS
