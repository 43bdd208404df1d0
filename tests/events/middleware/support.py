"""A delivery to pass through a middleware."""

from tests.events.support import frame
from tidegate.events import Delivery

DELIVERY = Delivery(envelope=frame(1).envelope, handler="h", group=None, transport="t", attempt=1)
