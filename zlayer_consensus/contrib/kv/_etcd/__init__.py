"""etcd's v3 protocol, as JSON and as gRPC. This package only translates to the store's service, and decides nothing.

- ``protocol``: plugs it into a node.
- ``routes``, ``json``, ``grpc``: the two forms.
- ``requests``, ``responses``, ``streams``, ``_errors``: the translation, which they share.
"""
