"""Work in a thread that keeps its lock until the thread has ended."""

from threading import Event

from twisted.internet.defer import CancelledError, DeferredQueue
from twisted.internet.threads import deferToThread


async def in_thread(function):
    """Call ``function(stop)`` in a thread. If cancelled, set the event ``stop``, and still wait for the thread."""
    stop, outcomes = Event(), DeferredQueue()
    thread = deferToThread(function, stop).addBoth(outcomes.put)
    while True:
        try:
            result = await outcomes.get()
        except CancelledError:
            if thread.called:
                raise
            stop.set()
        else:
            if stop.is_set():
                raise CancelledError
            return result


async def export(client, write_files):
    return await client.lock(b"export").run(lambda lock: in_thread(write_files))
