"""A node's configuration: its model, its sources, and their validation.

- ``_model``, ``_effective``: the configuration, as it is given and with the identity in the data directory.
- ``_parser``, ``_arguments``, ``_advertised``: making and checking it, from a file or from a call.
- ``_sample``: the sample file.
"""
