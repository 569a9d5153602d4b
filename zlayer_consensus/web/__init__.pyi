"""The public names. Each is loaded when it is first used."""

from ._headers import (
    Head as Head,
    HttpResponse as HttpResponse,
    header_lines as header_lines,
)
from ._pool import (
    Endpoints as Endpoints,
    cause_of as cause_of,
    make_pool as make_pool,
    reason_of as reason_of,
)
from ._treq import (
    NO_COOKIES as NO_COOKIES,
    BytesProducer as BytesProducer,
    ReadyUrl as ReadyUrl,
    base_url as base_url,
    make_client as make_client,
    ready_url as ready_url,
)
