"""A guest book whose users stay signed in when a machine dies: a Twisted web application with a node in it.

Start it three times, with the arguments 1, 2 and 3.
"""

import hashlib
import secrets
import sys
from html import escape

from klein import Klein
from twisted.internet.endpoints import serverFromString
from twisted.internet.task import deferLater, react
from twisted.web.server import Site

import zlayer_consensus as zc

LIFETIME_MS = 30 * 60 * 1000
MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}") for n in (1, 2, 3)]


def change(sessions, command, context):
    """Execute ``[action, key, data]``; return the data of the session, or None if there is none."""
    action, key, data = command
    while sessions and next(iter(sessions.values()))["until"] <= context.elapsed_ms:
        del sessions[next(iter(sessions))]
    session = sessions.pop(key, None)
    if action == "begin":
        session = {"data": {}}
    if session is None or action == "end":
        return None
    session["data"].update(data)
    session["until"] = context.elapsed_ms + LIFETIME_MS
    sessions[key] = session  # now the last one, so that the first is always the next to expire
    return session["data"]


class Sessions:
    """The users' sessions, the same at every web server."""

    def __init__(self, node, reactor):
        self.node = node
        self.reactor = reactor

    async def begin(self, request, **data):
        """Start a session with a new id. An id that the browser sent may be known to somebody else."""
        cookie = secrets.token_urlsafe().encode()
        await self.change("begin", cookie, data)
        request.addCookie("session", cookie, path="/", httpOnly=True, sameSite="lax")

    async def get(self, request, **changes):
        """Change the user's session, and return it. This also keeps it from expiring."""
        return await self.change("use", request.getCookie(b"session") or b"", changes)

    async def end(self, request):
        await self.change("end", request.getCookie(b"session") or b"", {})

    async def change(self, action, cookie, data):
        """Propose a change until it succeeds. Changes are idempotent, so applying one twice does no harm."""
        command = [action, hashlib.sha256(cookie).digest(), data]  # the log and the backups hold no valid cookie
        for _ in range(40):
            try:
                return await self.node.propose(command, timeout=2)
            except (zc.NotLeader, zc.DeadlineExceeded, zc.OutcomeUnknown, zc.TransferInProgress):
                await deferLater(self.reactor, 0.25)
        return await self.node.propose(command)


def guest_book(sessions):
    app = Klein()

    @app.route("/", methods=["GET"])
    async def show(request):
        session = await sessions.get(request)
        if session is None:
            return '<form method="post" action="/in">Your name: <input name="name"> <button>Sign in</button></form>'
        return f'Hello {escape(session["name"])}! <form method="post" action="/out"><button>Sign out</button></form>'

    @app.route("/in", methods=["POST"])
    async def sign_in(request):
        await sessions.begin(request, name=request.args.get(b"name", [b"nobody"])[0].decode(errors="replace"))
        request.redirect(b"/")

    @app.route("/out", methods=["POST"])
    async def sign_out(request):
        await sessions.end(request)
        request.redirect(b"/")

    @app.handle_errors(zc.ConsensusError)
    def unavailable(request, _failure):
        request.setResponseCode(503)
        return "The guest book cannot be opened at the moment. Please try again later."

    return app.resource()


async def serve(reactor, number):
    consensus = zc.node_service(int(number), MEMBERS, f"sessions{number}", zc.Application({}, change), reactor=reactor)
    consensus.startService()
    reactor.addSystemEventTrigger("before", "shutdown", consensus.stopService)
    await consensus.node.wait.ready()
    site = Site(guest_book(Sessions(consensus.node, reactor)))
    await serverFromString(reactor, f"tcp:{8000 + int(number)}:interface=127.0.0.1").listen(site)
    cause = await consensus.when_stopped()
    if cause is not None:
        raise cause


if __name__ == "__main__":
    react(serve, sys.argv[1:])
