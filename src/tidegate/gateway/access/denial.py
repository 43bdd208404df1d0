"Temporary aliases."

from tidegate.gateway.access.policy import denial_response as denial_answer  # noqa: F401
