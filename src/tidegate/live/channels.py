"""The public functions for channel names."""

from tidegate.capture.channels import channel_name, encode_channel

__all__ = ["channel_name", "encode_channel"]
