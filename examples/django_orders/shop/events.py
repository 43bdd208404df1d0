from django.conf import settings
from msgspec import Struct

from tidegate import EventBus, event

# Never started: Django only inserts outbox rows, and `tidegate serve` relays them.
bus = EventBus.from_config(settings.BASE_DIR / "tidegate.toml")


@event("order.placed", key="customer", channel="customer:{customer}")
class OrderPlaced(Struct):
    id: int
    customer: int
    item: str
