"""Streams under WSGI: the stream engine takes the request's socket, and the worker is free at once.

This implements the ``tidegate.detach`` extension for servers that know nothing of it:

1. `pusher` decides whether a request can stream. `servers` finds its descriptor.
2. `opening` runs the ordinary ASGI response in the service's loop, up to the point where that asks
   for the socket. The view returns its headers, with a `body.PushBody`.
3. When the server starts to iterate, `sockets` puts one end of a socket pair under the server's
   descriptor, and the body yields one SSE comment.
4. When it is resumed, the pair shows what the middleware and the server have made of that, so the
   framing is observed and not guessed. If the comment is unchanged, the client gets the head, and
   the engine gets the socket. The server finishes its response into the pair.
5. Otherwise the descriptor is restored, the client gets the captured bytes, and the response
   continues as a poll.

Opening a stream occupies a worker, so `reconnects` spreads the clients of a process that ends.
Each stream also occupies the proxy, so `capacity` limits them.
`answers` takes sockets in the same way for runs, and writes to them itself.

Invariants:

- The server's descriptor number stays open throughout, and only the server closes it.
- That number is replaced only while it refers to the file that it was last seen with. So a late or
  abandoned iteration cannot touch another client's connection.
- The client's socket has one writer: the server, then the body, then the engine.
"""
