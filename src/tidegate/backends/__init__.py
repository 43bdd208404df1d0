"""Connections to Redis, NATS and SQL databases, shared by the gateway and the event bus."""
