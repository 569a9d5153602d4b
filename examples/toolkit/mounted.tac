"""A member that serves its peers in its own site, with the site's TLS.

It needs peers.token, authority.pem, certificate.pem and key.pem in the current directory.
Start it for each NODE from 1 to 3: NODE=1 PYTHONPATH=. twistd --pidfile= -ny mounted.tac
"""

import os

import stock
from stock_pages import pages
from twisted.application import service, strports
from twisted.internet import reactor
from twisted.web.resource import Resource
from twisted.web.server import Site

import zlayer_consensus as zc
from zlayer_consensus.tls import ClientTls

n = int(os.environ["NODE"])
members = {n: f"localhost:{7000 + n}" for n in (1, 2, 3)}


def network(reactor):
    return zc.HttpNetwork(reactor, token_file="peers.token", tls=ClientTls("authority.pem"))


class QuietSite(Site):
    def log(self, request):
        if not request.path.startswith(b"/raft/"):
            super().log(request)


application = service.Application("shop")
consensus = zc.node_service(
    n, members, f"data{n}", stock.application, reactor=reactor, transport=network, exit_on_failure=True
)
consensus.setServiceParent(application)

root = Resource()
root.putChild(b"raft", zc.raft_service_resource(consensus.node, token_file="peers.token"))
root.putChild(b"stock", pages(consensus.node))
# Not one of consensus.dependents, which wait for a leader: the members need this site to elect one.
endpoint = f"ssl:{7000 + n}:interface=127.0.0.1:privateKey=key.pem:certKey=certificate.pem"
strports.service(endpoint, QuietSite(root, parsePOSTFormSubmission=False)).setServiceParent(application)
