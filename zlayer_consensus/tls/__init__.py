"""TLS between members and towards clients, and the certificates for it.

``_identity``
    whom a certificate belongs to, and whether its holder may speak for a member: one check for every transport.
``_credentials``
    certificate, key and authority, read from files that may be replaced while the node runs.
``_chains``
    which chain of certificates OpenSSL builds, how long it is valid, and whether a handshake with it succeeds.
``_revocation``
    revocation lists, and the connections that they end: one check for every transport.
``_connection``
    one connection, on either side: its handshake, and why it has failed.
``_listener``
    the budget of time and memory for what callers make a listener's TLS do.
``_transports``
    whether a connection uses TLS, and who is at its other end.
``_files``
    reads these files, and those with clients' tokens.
``_authority``
    makes an authority and certificates, for trials and small clusters.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
