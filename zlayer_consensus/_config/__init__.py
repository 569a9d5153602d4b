"""Settings, as far as several packages read them.

- ``file``, ``tables``: reading a configuration, and its keys.
- ``consensus``, ``clients``, ``credentials``: the settings of Raft, the known clients, and certificates and tokens.
"""
