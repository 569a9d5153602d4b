"""What the callers of a cluster share, whether they are clients or nodes: sessions, retries and timeouts.

- ``sessions``: numbers the writes, so that none is applied twice.
- ``retries``, ``local_retries``: which errors are worth another attempt, and the attempts at a node in this process.
- ``timeouts``, ``waiting``: the timeouts of callers, and waiting with any driver.
- ``iterators``: the results of a live query, and generators that do not end in silence.
"""
