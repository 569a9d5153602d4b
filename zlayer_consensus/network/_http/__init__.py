"""The HTTP transport: ``_client`` calls peers over kept-alive connections, ``_service`` serves their requests."""
