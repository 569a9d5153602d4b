"""TLS between members and towards clients, and the certificates for it.

- ``_certificate_authority``: issues and revokes certificates.
- ``_credentials``, ``_files``, ``_chains``, ``_revocation``, ``_identity``: loading and checking them.
- ``_tokens``: bearer tokens, which are read like keys.
- ``_listener``, ``_client``, ``_connection``, ``_context``, ``_transports``: connections.
"""

from .._util.exports import lazy_exports

__getattr__, _, _ = lazy_exports(__name__)

__all__ = ["ClientTls", "PeerTls", "certified_name"]
__dir__ = __all__.copy
