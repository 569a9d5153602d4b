"""A chat, whose pages show each message at once. Run: zconsensus dev chat:Chat, and: uvicorn chat:app --port 9000"""

import json
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Annotated

from fastapi import Body, FastAPI
from fastapi.responses import HTMLResponse, StreamingResponse

import zlayer_consensus as zc
from zlayer_consensus import aio

PAGE = """<!doctype html>
<title>Chat</title>
<pre id="messages"></pre>
<form id="form"><input id="text" maxlength="500" required autofocus> <output id="error"></output></form>
<script>
  const room = `/rooms/${encodeURIComponent(location.search.slice(1) || "lobby")}`;
  new EventSource(room).onmessage = (event) => (messages.textContent = JSON.parse(event.data).join("\\n"));
  form.onsubmit = async (event) => {
    event.preventDefault();
    const headers = { "Content-Type": "application/json" };
    const request = { method: "POST", headers, body: JSON.stringify(text.value) };
    text.value = "";
    const response = await fetch(room, request).catch(() => null);
    error.value = response?.ok ? "" : "Your message may not have arrived.";
  };
</script>
"""


@dataclass
class Chat(zc.Replicated):
    rooms: dict[str, list[str]] = field(default_factory=dict)

    @zc.command
    def say(self, room: str, text: str) -> None:
        self.rooms[room] = [*self.latest(room)[-49:], text]

    @zc.query
    def latest(self, room: str) -> list[str]:
        return self.rooms.get(room, [])  # only a write to this key wakes the query


@asynccontextmanager
async def lifespan(app):
    async with aio.ApplicationClient(Chat) as app.state.client:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def page():
    return HTMLResponse(PAGE)


@app.post("/rooms/{room}")
async def say(room: str, text: Annotated[str, Body(max_length=500)]):
    await app.state.client.propose(Chat.say(room, text))


@app.get("/rooms/{room}")
async def follow(room: str):
    async def events():
        async for messages in app.state.client.watch(Chat.latest(room)):
            yield f"data: {json.dumps(messages)}\n\n"

    return StreamingResponse(events(), media_type="text/event-stream")
