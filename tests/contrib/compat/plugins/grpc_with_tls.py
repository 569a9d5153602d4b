"""A pytest plugin for the suites of aetcd and etcd3, which have no setting for TLS: it gives their channels TLS.

It runs in their environments, and trusts the CA that ``etcdctl`` is told to trust.
"""

import os
from importlib import import_module
from pathlib import Path
from typing import Any


def pytest_load_initial_conftests() -> None:
    """Replace the functions before the clients import them."""
    grpc: Any = import_module("grpc")
    credentials = grpc.ssl_channel_credentials(Path(os.environ["ETCDCTL_CACERT"]).read_bytes())
    grpc.insecure_channel = lambda target, options=None: grpc.secure_channel(target, credentials, options)
    grpc.aio.insecure_channel = lambda target, options=None: grpc.aio.secure_channel(target, credentials, options)
