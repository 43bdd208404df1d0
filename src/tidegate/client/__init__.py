"""Python client for sessions and channels. Requires ``pip install 'tidegate[client]'``.

`connect` (``stream.py``) and `connect_sync` (``stream_sync.py``) do a stream's I/O. Both follow the
state machine in ``core.py``, which does none. It uses these modules:

================  =================================================================
Module            Part
================  =================================================================
``target.py``     The request's URL, headers and channels
``cursor.py``     Parses and validates the cursor that resumes a stream
``reconnect.py``  Which responses to retry, after what delay, and from which cursor
``refusal.py``    Parses the server's rejections
``events.py``     Parses SSE frames into events
``control.py``    The payloads of control frames
``chain.py``      Detects a gap in a channel
``state.py``      The states, counters and results that streams and views report
================  =================================================================

A view derives state from a stream's events:

===================  ================================================================
Module               Part
===================  ================================================================
``views.py``         `SessionView`
``channel_view.py``  `ChannelView`
``stream_view.py``   The base class of both
``follow.py``        Feeds a stream into a view, and reloads the state after a resync
``load.py``          Requests the state of a session or a channel
``schema.py``        `EventSchema`, which gives payloads their types
===================  ================================================================

Publishers send events:

========================  ===========================================
Module                    Part
========================  ===========================================
``channel_publisher.py``  `Publisher`, for channels
``publisher_sync.py``     `SyncPublisher`, its blocking version
``broker_publisher.py``   Lets `Publisher` write directly to a broker
``items.py``              The inputs and results of `Publisher`
``publisher.py``          `SessionPublisher`, for sessions
========================  ===========================================

``http.py`` has the httpx helpers that they all share.
"""

from tidegate.client.channel_publisher import Publisher
from tidegate.client.channel_view import ChannelView, Snapshot
from tidegate.client.control import (
    ChannelSnapshot,
    ChannelStart,
    ClientEvicted,
    EventUnserializable,
    ReplayComplete,
    SlowClientWarning,
    StateResyncRequired,
    StreamCursor,
    StreamError,
    StreamOpen,
)
from tidegate.client.cursor import Cursor
from tidegate.client.events import StreamEvent
from tidegate.client.follow import Following, SyncFollowing
from tidegate.client.items import Published, PublishItem
from tidegate.client.load import (
    Loaded,
    LoadedChannel,
    load_channel,
    load_channel_sync,
    load_session,
    load_session_sync,
)
from tidegate.client.publisher import SessionInfo, SessionPublisher
from tidegate.client.publisher_sync import SyncPublisher
from tidegate.client.schema import BadPayload, EventSchema, TypedEvent
from tidegate.client.state import (
    Applied,
    EndReason,
    Phase,
    StateCallback,
    StreamState,
    StreamStatistics,
)
from tidegate.client.stream import ClientStream, connect
from tidegate.client.stream_sync import SyncClientStream, connect_sync
from tidegate.client.views import SessionView

__all__ = [
    "Applied",
    "BadPayload",
    "ChannelSnapshot",
    "ChannelStart",
    "ChannelView",
    "ClientEvicted",
    "ClientStream",
    "Cursor",
    "EndReason",
    "EventSchema",
    "EventUnserializable",
    "Following",
    "Loaded",
    "LoadedChannel",
    "Phase",
    "PublishItem",
    "Published",
    "Publisher",
    "ReplayComplete",
    "SessionInfo",
    "SessionPublisher",
    "SessionView",
    "SlowClientWarning",
    "Snapshot",
    "StateCallback",
    "StateResyncRequired",
    "StreamCursor",
    "StreamError",
    "StreamEvent",
    "StreamOpen",
    "StreamState",
    "StreamStatistics",
    "SyncClientStream",
    "SyncFollowing",
    "SyncPublisher",
    "TypedEvent",
    "connect",
    "connect_sync",
    "load_channel",
    "load_channel_sync",
    "load_session",
    "load_session_sync",
]
