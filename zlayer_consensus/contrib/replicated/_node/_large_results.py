"""The results of queries that run in a thread. They are converted there, so their limits are higher."""

from __future__ import annotations

from typing import Final

from ...._seam import QueryCall
from ....errors import ConversionError, is_too_large, too_large

_MAX_BYTES: Final = 8 << 20
_ADVICE: Final = "select fewer rows, for example page by page with LIMIT"


def convert_large(call: QueryCall, result: object) -> object:
    """Return a result as the caller gets it.

    :raises ConversionError: if it does not have its type, or is too large.
    """
    codec = call.types.result_codec(call.query, large=True)
    try:
        data = codec.encode(result)
    except ConversionError as error:
        if not is_too_large(error):
            raise
        limits = f"it has more than {call.types.LARGE_ITEMS:,} values, or more than {_MAX_BYTES:,} bytes"
        raise too_large("result", "declared", f"{limits}; {_ADVICE}") from None

    if len(data) > _MAX_BYTES:
        size = f"it has {len(data):,} of at most {_MAX_BYTES:,} bytes"
        raise too_large("result", "declared", f"{size}; {_ADVICE}")
    return data if call.encoded else codec.decode(data)
