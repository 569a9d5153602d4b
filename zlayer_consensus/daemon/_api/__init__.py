"""The HTTP interface for clients and administrators; docs/reference/http-api.rst describes it."""
