"""The status, the metrics and the events of a node.

- ``_status``, ``_metrics``, ``_events``, ``_history``: the status, Prometheus' metrics, and the data of the web page.
- ``_components``, ``_reports``: what the daemon and the application add to them.
"""
