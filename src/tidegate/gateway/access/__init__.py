"""Authentication and authorization.

1. `credentials` extracts what a request presents.
2. `access` resolves that to a `grant`: through `api_keys`, a JWT (`tokens`, verified with `keys`),
   one of the `tickets` for URLs, or the application's `webhook`. It rejects the tokens and users
   that `revocation` lists.
3. `policy` decides from the grant and the namespace what the client may do on a channel.

`configured` builds all this from the settings. `fetch` makes the outgoing requests, and `cache`
keeps results until they expire.
"""

from __future__ import annotations

from tidegate.gateway.access.grant import EVERYTHING, Grant, Right

__all__ = ["EVERYTHING", "Grant", "Right"]
