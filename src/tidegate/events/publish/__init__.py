"""The way of an event from ``bus.publish`` to its transports.

`router` selects the transports by the event's type, and checks that they have the `capabilities`
that the route requires. `publisher` validates and encodes the event, and sends it through the
middleware. If the caller does not wait, `background` queues that send.
"""
