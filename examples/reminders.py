"""Reminders that the leader sends when their time has come."""

import heapq

import zlayer_consensus as zc


def change(state, command, context):
    match command:
        case ["remind", str(text), int(delay_ms)]:
            heapq.heappush(state["waiting"], (context.elapsed_ms + delay_ms, context.index, text))
        case ["sent", int(number)]:
            state["outbox"].pop(number, None)


def next_timer(state):
    return state["waiting"][0][0] if state["waiting"] else None


def on_timer(state, context):
    _, number, text = heapq.heappop(state["waiting"])
    state["outbox"][number] = text
    return text


async def send(node, leadership):
    while True:
        outbox = await node.wait_until(lambda state: state["outbox"])
        for number, text in outbox.items():
            print(f"sending reminder {number} in term {leadership.term}: {text}")
            await leadership.propose(["sent", number])


def show(change):
    if isinstance(change, zc.TimerFired):
        print(f"due: {change.result}")


reminders = zc.Application(
    {"waiting": [], "outbox": {}},
    change,
    next_timer=next_timer,
    on_timer=on_timer,
    while_leader=send,
    main=lambda node: node.on_state_change(show),
)
