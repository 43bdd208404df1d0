"""Connections to standalone Redis, Sentinel and Redis Cluster."""
