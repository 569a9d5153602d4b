"""A program without an event loop, whose threads share a node. This cluster has one member."""

from concurrent.futures import ThreadPoolExecutor
from threading import Thread

from twisted.internet import reactor
from twisted.internet.threads import blockingCallFromThread

import zlayer_consensus as zc


def increment(state, step):
    state["count"] += step
    return state["count"]


def add(step):
    """Wait for the result, or raise the error. Any thread but the reactor's may call this."""
    return blockingCallFromThread(reactor, service.node.propose, step)


members = [zc.InitialMember(1, "127.0.0.1:7001")]
service = zc.node_service(1, members, "threads1", zc.Application({"count": 0}, increment), reactor=reactor)
reactor.callWhenRunning(service.startService)
reactor.addSystemEventTrigger("before", "shutdown", service.stopService)

background = Thread(target=reactor.run, kwargs={"installSignalHandlers": False})
background.start()
try:
    blockingCallFromThread(reactor, service.node.wait.ready)
    with ThreadPoolExecutor(4) as pool:
        print("count:", max(pool.map(add, [1] * 100)))
finally:
    reactor.callFromThread(reactor.stop)
    background.join()
