"""The HTTP interface for clients and administrators; docs/http-api.rst describes it."""
