"""The way of an event from a transport to a handler, and what follows if the handler fails.

`handlers` inspects a function's signature, `handler_subscription` holds its options, and
`subscriptions` attaches it to the transports. Then, for each event:

1. `dispatch` runs it after the earlier events of its key, with limited concurrency.
2. `pipelines` decodes it, and passes it through the inbox and the middleware to the handler. The
   `runner` calls a synchronous handler in one of the `threads`. `time_limit` enforces ``timeout``.

If the handler raises, the policy in `retry` gives the delay. The transport decides who retries:

- Memory: `Dispatcher._settle` in `dispatch`.
- Redis Streams and JetStream: `Consumer._attempt` in `consumer`, which also acknowledges.
- Behind the outbox: `events.outbox.handlers.worker`, which gives the inbox a `job_receipt`.

The last two let `attempts` choose between a retry and a dead letter. `reporting` logs the retries,
and passes an event that will not be handled to the error sink. `handler_health` says why a
subscription is stuck.
"""
