"""Adapters for other clients and frameworks. Import the module that you need."""
