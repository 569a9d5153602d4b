"""The commands, queries and live queries that clients send to an application."""
