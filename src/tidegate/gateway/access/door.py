"Temporary aliases."

from tidegate.gateway.access.policy import AccessPolicy as Door  # noqa: F401
