"""NATS JetStream as a bus transport.

`JetStreamTransport` (``transport.py``) stores events in one stream. Each group and pattern has a
durable consumer on that stream, from which the group's workers pull.

======================  ===================================================================
Module                  Part
======================  ===================================================================
``store.py``            The connection, the streams and their storage format
``consumers.py``        Names the consumers, and lists them with those that did not respond
``publisher.py``        Stores events in atomic batches
``subscription.py``     One worker's read loop
``held_message.py``     A worker's record of one delivery
``ack_wait.py``         Changes ``claim_idle`` without taking events from other workers
``dead_letters.py``     Dead letters and quarantined messages
``retention.py``        Trims acknowledged events, and removes retired groups' consumers
``pattern_changes.py``  Refuses a changed pattern, which would skip or repeat events
======================  ===================================================================

Several workers can hold events of the same type and key. To keep those events in order, the workers
have a protocol of their own. Read its modules in this order:

1. ``ordering.py`` holds a message back until its predecessor is acknowledged, or is queued in the
   same worker.
2. ``survey.py`` finds out what is acknowledged, from the messages that all workers hold.
3. ``surveyor.py`` runs the surveys, and ``survey_messages.py`` has their wire format.
"""

from tidegate.events.transports.jetstream.transport import JetStreamTransport

__all__ = ["JetStreamTransport"]
