"""A complete node, with its configuration, listeners and HTTP interface.

:func:`node_service` returns it as a service for any Twisted program. ``twistd zconsensus`` and :func:`run` put the same
service into a process of its own, and only they change that process.

- ``service``, ``_run``, ``_process_service``: the plugin, ``run``, and the setup of a process that a node owns.
- ``_node_service``, ``_assembly``, ``_transport``, ``_dependents``: the service, and its parts.
- ``_config``, ``_environment``, ``_application``: its configuration, and the application that this names.
- ``_check``, ``_replay``: run an application on saved data, without a node.
- ``_api``, ``_plugin``: the HTTP interface for clients, and what the bundled applications may add to it.
- ``_backups``, ``_client_address``: scheduled backups, and the check of the advertised address.
- ``_process``: the operating system.
"""

from .._util.exports import lazy_exports

__getattr__, _, _ = lazy_exports(__name__)

__all__ = [
    "ANYBODY",
    "Host",
    "HttpRequest",
    "HttpResponse",
    "Policy",
    "Principal",
    "RequestKind",
    "Right",
    "TimeBudget",
]
__dir__ = __all__.copy
