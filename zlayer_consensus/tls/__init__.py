"""TLS between members and towards clients, and the certificates for it.

``_identity``
    the owner of a certificate, and whether it may act as a member. All transports share this check.
``_credentials``
    certificate, key and CA, read from files that may be replaced while the node runs.
``_chains``
    which chain of certificates OpenSSL builds, how long it is valid, and whether a handshake with it succeeds.
``_revocation``
    revocation lists, and closing the connections that they affect. All transports share this check.
``_connection``
    one connection, on either side: its handshake, and why it has failed.
``_listener``
    limits on the CPU time and memory that callers can consume in a listener's TLS layer.
``_transports``
    whether a connection uses TLS, and who is at its other end.
``_files``
    reads and reloads certificate, key and token files.
``_certificate_authority``
    creates a certificate authority (CA) and certificates, for trials and small clusters.
"""

from .._util.exports import lazy_exports

__getattr__, _, _ = lazy_exports(__name__)

__all__ = ["ClientTls", "PeerTls", "certified_name"]
__dir__ = __all__.copy
