"""I/O-free encoding and decoding of Server-Sent Events (WHATWG HTML 9.2)."""

from tidegate.sse.decoder import Decoder, ServerSentEvent
from tidegate.sse.encoder import encode

__all__ = ["Decoder", "ServerSentEvent", "encode"]
