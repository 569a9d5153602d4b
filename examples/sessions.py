"""A guest book whose users stay signed in when a machine dies: a Twisted web application with a node in it.

Start it three times, with the arguments 1, 2 and 3.
"""

import hashlib
import secrets
import sys
from dataclasses import dataclass, field
from html import escape

from klein import Klein
from twisted.internet.endpoints import serverFromString
from twisted.internet.task import react
from twisted.web.server import Site

import zlayer_consensus as zc

LIFETIME = 30 * 60  # seconds
MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}") for n in (1, 2, 3)]


@dataclass
class SessionStore(zc.Replicated):
    sessions: dict[bytes, dict[str, str]] = field(default_factory=dict)

    @zc.command
    def begin(self, key: bytes, data: dict[str, str]) -> None:
        self.sessions[key] = {}
        self.use(key, data)

    @zc.command
    def use(self, key: bytes, changes: dict[str, str]) -> dict[str, str] | None:
        """Change a session, and restart its lifetime. Return its data, or None if there is no such session."""
        if key in self.sessions:
            self.sessions[key].update(changes)
            self.timers.set(SessionStore.end(key), after=LIFETIME)
        return self.sessions.get(key)

    @zc.command
    def end(self, key: bytes) -> None:
        self.sessions.pop(key, None)
        self.timers.cancel(SessionStore.end(key))


def key_of(cookie):
    """Return the hash of a cookie, so that the log and the backups hold no valid one."""
    return hashlib.sha256(cookie or b"").digest()


class Sessions:
    """The users' sessions, the same at every web server."""

    def __init__(self, node):
        self.node = node

    async def begin(self, request, **data):
        """Start a session with a new id. An id that the browser sent may be known to somebody else."""
        cookie = secrets.token_urlsafe().encode()
        await self.change(SessionStore.begin(key_of(cookie), data))
        request.addCookie("session", cookie, path="/", httpOnly=True, sameSite="lax")

    async def get(self, request, **changes):
        """Change the user's session, and return it. This also keeps it from expiring."""
        return await self.change(SessionStore.use(key_of(request.getCookie(b"session")), changes))

    async def end(self, request):
        await self.change(SessionStore.end(key_of(request.getCookie(b"session"))))

    async def change(self, command):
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
    consensus = zc.node_service(int(number), MEMBERS, f"sessions{number}", SessionStore, reactor=reactor)
    consensus.startService()
    reactor.addSystemEventTrigger("before", "shutdown", consensus.stopService)
    await consensus.node.wait.ready()
    site = Site(guest_book(Sessions(consensus.node)))
    await serverFromString(reactor, f"tcp:{8000 + int(number)}:interface=127.0.0.1").listen(site)
    cause = await consensus.when_stopped()
    if cause is not None:
        raise cause


if __name__ == "__main__":
    react(serve, sys.argv[1:])
