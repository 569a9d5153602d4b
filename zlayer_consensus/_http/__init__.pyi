"""The names that other packages use. Each is loaded when it is first used."""

from ._channel import (
    Channel as Channel,
)
from ._congestion import (
    use_bbr as use_bbr,
)
from ._headers import (
    BROWSER_HEADERS as BROWSER_HEADERS,
    Head as Head,
    HttpResponse as HttpResponse,
    HttpRefusal as HttpRefusal,
    Response as Response,
    header_lines as header_lines,
)
from ._pool import (
    Endpoints as Endpoints,
    cause_of as cause_of,
    make_pool as make_pool,
    reason_of as reason_of,
)
from ._server import (
    HTTP2_PREFACE as HTTP2_PREFACE,
    Connection as Connection,
    limited_site as limited_site,
)
from ._site import (
    BATCH_LABEL as BATCH_LABEL,
    LimitedSite as LimitedSite,
    Route as Route,
    SiteLimits as SiteLimits,
)
from ._treq import (
    NO_COOKIES as NO_COOKIES,
    BytesProducer as BytesProducer,
    ReadyUrl as ReadyUrl,
    base_url as base_url,
    make_client as make_client,
    ready_url as ready_url,
)
