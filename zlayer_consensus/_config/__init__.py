"""The configuration file, which the daemon, the clients and the commands read.

- ``file``, ``tables``: reading a configuration, and its keys.
- ``clients``, ``credentials``: the known clients, and certificates and tokens.
"""
