"""What other packages import from this one, each when it is first used. Only the names in ``__all__`` are public."""

from ._certificate_authority import CertificateAuthority as CertificateAuthority
from ._client import ClientTls as ClientTls
from ._client import TlsLayer as TlsLayer
from ._connection import HandshakeFailed as HandshakeFailed
from ._connection import refuses_certificate as refuses_certificate
from ._connection import tls_reason as tls_reason
from ._credentials import ListenerTls as ListenerTls
from ._credentials import PeerTls as PeerTls
from ._files import read_secret as read_secret
from ._files import stamp_of as stamp_of
from ._identity import speaks_for as speaks_for
from ._tokens import bearer_token as bearer_token
from ._tokens import read_tokens as read_tokens
from ._transports import certified_name as certified_name
from ._transports import is_tls_error as is_tls_error
from ._transports import secured as secured
