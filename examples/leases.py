"""Locks that expire: an application that needs the time."""

from zlayer_consensus import Application


def take(locks, command, context):
    """Give a lock to its first owner for some milliseconds; return who has it, and its fencing token."""
    name, owner, lease_ms = command
    lock = locks.setdefault(name, {"owner": owner, "token": context.index})
    if lock["owner"] == owner:
        lock["until"] = context.elapsed_ms + lease_ms
    return [lock["owner"], lock["token"]]


def next_expiry(locks):
    return min((lock["until"] for lock in locks.values()), default=None)


def expire(locks, context):
    for name in [name for name, lock in locks.items() if lock["until"] <= context.elapsed_ms]:
        del locks[name]


leases = Application({}, take, next_timer=next_expiry, on_timer=expire)
