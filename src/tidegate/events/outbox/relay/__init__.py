"""The relay, which sends committed outbox rows to their targets.

A `Relay` (``relay.py``) has one `Lease` and one `Lane` per target. The lease says which slots this
process may work on (``claims.py``), and warns if a dead relay seems to keep them
(``stale_leases.py``). The lane repeats three steps:

1. Read the oldest pending rows (``store.py``, ``postgres.py``), when ``wakeups.py`` says so.
   ``sizing.py`` decides how many.
2. Send them (``sender.py``). ``checkpoint_sender.py`` explains how a lost batch is repaired.
   ``queue_sender.py`` turns them into the jobs of durable handlers instead.
3. Record the results in one transaction, together with the batch's journal entry (``journal.py``).

On SQLite, events for the default broker bypass all this: see ``../log.py`` and ``log_reader.py``.

The other modules:

=================  =================================================================
Module             Part
=================  =================================================================
``lease.py``       The relay's registration, on which its claims depend
``liveness.py``    Tells whether a registered relay's process still runs
``durations.py``   The lease's duration and the retry policy, from the settings
``lane.py``        The three steps, and the pauses between them
``lookahead.py``   Lets the rows of quiet channels overtake a backlog
``partitions.py``  Appends to a target's partitions, and tracks their checkpoints
``restores.py``    Makes all clients resync after a restore of the database
``staging.py``     Moves rows to a history in the same database with one commit
``log_page.py``    One read of SQLite's log
``log_relays.py``  What the log's reader has to know about relays
``adoption.py``    Moves logged rows to the outbox if the server uses another broker
=================  =================================================================

A row has one of these states for each of its targets (see ``../row.py``)::

    delayed -> pending    its time has come, and it gets a new id (delayed.py)
    pending -> completed  the target accepted it
    pending -> failed     it waits for a retry, which can complete it or fail again
    pending -> blocked    an earlier row with its key or channel is failed or blocked (holds.py)
    blocked -> pending    that row has completed or is dead
    pending, failed -> dead    no attempts are left, or the error is permanent

Invariants:

- A row leaves the table only after all its targets have accepted it. So a crash repeats a send, and
  never skips one.
- Rows that share a key, or for ``live`` a channel, are sent in the order of their ids.
- Every write locks the relay's registration, so a relay that has lost its lease changes nothing.
- A lane records a batch before it sends the next. So a target is at most one batch ahead of the
  journal, and anything more means that the database was restored.
- An outage counts no attempt.
- The tables are authoritative. After a failed write or a change of slots, a lane drops what it has
  cached and reads them again.
"""
