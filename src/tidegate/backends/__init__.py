"""Connections to Redis, NATS and SQL databases, shared by the gateway and the event bus.

`cleanup` looks after the connections that the application's own handlers and callbacks open.
"""
