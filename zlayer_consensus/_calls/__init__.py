"""The calls that all nodes and clients have, and what their implementations share.

- ``application``, ``members``: the signatures and promises of the calls for the application, and for the members.
- ``batcher``: packs the items of concurrent callers into one such call.
- ``sessions``: numbers the writes, so that none is applied twice.
- ``retries``, ``local_retries``: which errors are worth another attempt, and the attempts at a node in this process.
- ``timeouts``, ``waiting``: the timeouts of callers, and waiting with any driver.
- ``iterators``: the results of a live query, and generators that raise if they are resumed after an error.
- ``read_sets``: what a live query has read.
"""
