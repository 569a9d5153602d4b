"""The public names. Each is loaded when it is first used."""

from ._application import (
    application_named as application_named,
)
from ._run import (
    run as run,
)
