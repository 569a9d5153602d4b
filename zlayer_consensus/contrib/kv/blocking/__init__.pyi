"""The public names. Each is loaded when it is first used."""

from ._client import KeyValueClient as KeyValueClient
from ._client import LocalClient as LocalClient
from ._coordination import Election as Election
from ._coordination import Lease as Lease
from ._coordination import Lock as Lock
from ._coordination import WatchStream as WatchStream
