groups:
  - name: tidegate
    rules:
      - alert: TidegateProcessDown
        expr: up{job="tidegate"} == 0 or tidegate_worker_up == 0
        for: 1m
        annotations: {summary: "{{ $labels.instance }} or one of its workers does not respond."}
      - alert: TidegatePartFailing
        expr: tidegate_part_up == 0
        for: 1m
        annotations: {summary: "{{ $labels.part }} is failing on {{ $labels.instance }}: run tidegate doctor."}
      - alert: TidegateClientsLoseEvents
        expr: >
          sum(rate(tidegate_resumes_total{outcome="resync"}[10m]))
          / sum(rate(tidegate_resumes_total[10m])) > 0.01
        for: 10m
        annotations: {summary: "Histories are too short for how long clients stay disconnected: see history_size, history_ttl."}
      - alert: TidegateDeliversLate
        expr: histogram_quantile(0.99, sum by (le) (rate(tidegate_delivery_seconds_bucket[5m]))) > 1
        for: 5m
        annotations: {summary: "p99 delivery latency exceeds one second."}
      - alert: TidegateNearlyFull
        expr: process_open_fds{job="tidegate"} / process_max_fds{job="tidegate"} > 0.9
        for: 5m
        annotations: {summary: "Over 90% of file descriptors are in use; at the limit, new streams are rejected."}
      - alert: TidegateOutboxStalled
        expr: max(tidegate_outbox_oldest_age_seconds) > 60
        for: 5m
        annotations: {summary: "Committed events are not being delivered: run tidegate outbox status."}
      - alert: TidegateOutboxDeadRows
        expr: max(tidegate_outbox_dead) > 0
        annotations: {summary: "The relay gave up on events: run tidegate outbox list --status dead."}
      - alert: TidegateUnclaimedEvents
        expr: max(tidegate_outbox_unclaimed) > 0
        for: 1h
        annotations: {summary: "No handler claims some events: run tidegate outbox list --status unclaimed."}
      - alert: TidegateTargetLostEvents
        expr: increase(tidegate_outbox_resent_total[15m]) > 0
        annotations: {summary: "{{ $labels.target }} lost events, which were sent again: check its replication."}
      - alert: TidegateEventsUnrecoverable
        expr: increase(tidegate_outbox_unrecoverable_total[15m]) > 0
        annotations: {summary: "{{ $labels.target }} lost events that the outbox no longer has: raise completed_ttl."}
      - alert: TidegateTargetReset
        expr: increase(tidegate_outbox_target_resets_total[15m]) > 0
        annotations: {summary: "{{ $labels.target }} was emptied or restored: clients resync; for workers, run the replay command in the relay's log."}
      - alert: TidegateDatabaseRewound
        expr: increase(tidegate_outbox_database_rewinds_total[15m]) > 0
        annotations: {summary: "The database lost commits whose events had reached {{ $labels.target }}."}
      - alert: TidegateConsumerBehind
        expr: tidegate_event_streams_over_limit > 0
        for: 5m
        annotations: {summary: "A consumer group is too far behind for its stream to be trimmed: run its workers."}
