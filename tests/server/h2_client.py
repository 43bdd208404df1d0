"""An HTTP/2 client whose flow-control window the test controls."""

from __future__ import annotations

import socket
import ssl

import h2.config
import h2.connection
import h2.events


class H2Client:
    """One connection, and the data received on each of its streams.

    Attributes:
        data: the bytes of each response, by stream id.
        ended: the streams that have ended: ``True`` if gracefully, ``False`` if by a reset.
    """

    def __init__(self, address):
        self._authority = f"{address[0]}:{address[1]}"
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.set_alpn_protocols(["h2"])
        self._socket = context.wrap_socket(socket.create_connection(address, timeout=20))
        assert self._socket.selected_alpn_protocol() == "h2"
        config = h2.config.H2Configuration(header_encoding="utf-8")
        self._connection = h2.connection.H2Connection(config)
        self._connection.initiate_connection()
        # Credit of the connection is for all streams: one of them is not to use it up.
        self._connection.increment_flow_control_window(2**30)
        self._flush()
        self.data = {}
        self.ended = {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        """Close the connection. A server that has announced its shutdown waits for this."""
        self._socket.close()

    def get(self, path):
        """Send a GET, and return its stream id."""
        stream = self._connection.get_next_available_stream_id()
        self.data[stream] = b""
        head = [
            (":method", "GET"),
            (":path", path),
            (":authority", self._authority),
            (":scheme", "https"),
        ]
        self._connection.send_headers(stream, head, end_stream=True)
        self._flush()
        return stream

    def cancel(self, stream):
        """Cancel one stream, as a browser does when a tab closes."""
        self._connection.reset_stream(stream, error_code=8)
        self._flush()

    def credit(self, stream, size):
        """Extend a stream's flow-control window beyond the initial 65,535 bytes."""
        self._connection.increment_flow_control_window(size, stream_id=stream)
        self._flush()

    def until(self, condition):
        """Read until a condition holds."""
        while not condition():
            received = self._socket.recv(65536)
            assert received, "the connection has ended"
            for event in self._connection.receive_data(received):
                if isinstance(event, h2.events.DataReceived):
                    self.data[event.stream_id] += event.data
                elif isinstance(event, h2.events.StreamEnded | h2.events.StreamReset):
                    self.ended[event.stream_id] = isinstance(event, h2.events.StreamEnded)
            self._flush()

    def _flush(self):
        self._socket.sendall(self._connection.data_to_send())
