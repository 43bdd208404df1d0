"""What the relay, the broker and the cluster state share on PostgreSQL."""
