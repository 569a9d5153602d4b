"""The commands, queries and live queries that clients send to an application.

- ``_calls``, ``_json_calls``, ``_live_queries``: batches in CBOR, single calls in JSON, and sets of waits.
- ``_application``: checks each call, and passes it to the node.
"""
