"""etcd's v3 protocol: requests, responses and errors, as JSON and as gRPC.

This package only translates between them and the types of :mod:`zlayer_consensus.kv`. It decides nothing, and is not
public.
"""

from ._errors import EtcdError, translate_error

__all__ = ["EtcdError", "translate_error"]
