"""The tables have no models. Django sends ``pre_migrate`` only to apps with this module."""
