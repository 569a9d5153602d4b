"""The site of board.py, whose pages show each card at once. Run it with: uvicorn board_site:app --port 9000"""

import asyncio
import hashlib
import logging
import secrets
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from board import Board, Password, Refused
from fastapi import Body, Cookie, Depends, FastAPI, Response
from fastapi.encoders import jsonable_encoder
from fastapi.responses import FileResponse, PlainTextResponse
from sse_starlette import EventSourceResponse, JSONServerSentEvent

import zlayer_consensus as zc
from zlayer_consensus import aio


def session_of(token: Annotated[str, Cookie()] = ""):  # the cluster's log and backups get only a hash
    return hashlib.sha256(token.encode()).hexdigest()


@asynccontextmanager
async def lifespan(app):
    async with aio.ApplicationClient(Board) as app.state.client:
        yield


app = FastAPI(lifespan=lifespan)
Session = Annotated[str, Depends(session_of)]
Text = Annotated[str, Body(embed=True, min_length=1, max_length=500)]


@app.get("/")
async def home():
    return FileResponse(Path(__file__).with_name("board.html"))


@app.post("/login")
async def log_in(user: Text, password: Text, response: Response):
    salt, token = await app.state.client.query(Board.salt(user)) or secrets.token_bytes(), secrets.token_urlsafe()
    hashed = await asyncio.to_thread(hashlib.scrypt, password.encode(), salt=salt, n=2**14, r=8, p=5)
    await app.state.client.propose(Board.log_in(session_of(token), user, Password(salt, hashed)))
    response.set_cookie("token", token, httponly=True, samesite="strict")  # with HTTPS, add secure=True


@app.post("/rooms")
async def enter(session: Session, room: Text):
    await app.state.client.propose(Board.enter(session, room))


@app.post("/guests")
async def set_guest(session: Session, room: Text, guest: Text, is_invited: Annotated[bool, Body()]):
    await app.state.client.propose(Board.set_guest(session, room, guest, is_invited))


@app.post("/cards")
async def add(session: Session, room: Text, text: Text):
    await app.state.client.propose(Board.add(session, room, text))


@app.get("/cards")
async def follow(session: Session, room: str, after: int | None = None):
    # This response sends keep-alives, and ends when the server is told to stop.
    return EventSourceResponse(events(app.state.client, Board.why_denied(session, room), Board.page(room, after)))


async def events(client, why_denied, page):
    """Follow the page, which all its viewers share, until this viewer loses access."""
    if not (reason := await client.query(why_denied)):
        denied, pages = asyncio.ensure_future(client.wait_until(why_denied)), client.watch(page)
        try:
            while not denied.done():
                cards = asyncio.ensure_future(anext(pages))
                await asyncio.wait([denied, cards], return_when=asyncio.FIRST_COMPLETED)
                if not denied.done():
                    yield JSONServerSentEvent(jsonable_encoder(cards.result()))
            reason = denied.result()
        finally:
            denied.cancel()
            cards.cancel()
    yield {"event": "denied", "data": reason}


@app.exception_handler(Refused)
async def refuse(request, error):
    return PlainTextResponse(str(error), 409)


@app.exception_handler(zc.TemporaryError)
@app.exception_handler(zc.IndeterminateError)
async def apologize(request, error):  # other errors, such as a bug in a method, reach the error tracker
    logging.error("%s", error)
    return Response(status_code=503 if isinstance(error, zc.TemporaryError) else 504)
