"""The configuration file, which the daemon, the clients and the commands read.

- ``file``, ``tables``: reading a configuration, and its keys.
- ``clients``, ``own_user``, ``credentials``: the known clients, those of a node that names none, and certificates and
  tokens.
"""
