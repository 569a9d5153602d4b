"""The public names. Each is loaded when it is first used."""

from ._certificate_authority import CertificateAuthority as CertificateAuthority
from ._connection import HandshakeFailed as HandshakeFailed
from ._client import ClientTls as ClientTls
from ._credentials import ListenerTls as ListenerTls
from ._credentials import PeerTls as PeerTls
from ._transports import certified_name as certified_name
