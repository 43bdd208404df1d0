"""Connections to NATS, and JetStream streams."""
