# export TIDEGATE_TOKEN=$(openssl rand -hex 32)
# docker compose -f examples/deploy/compose.yaml up --build
services:
  tidegate:
    build:
      context: ../..
      dockerfile: examples/deploy/Dockerfile
    command: ["serve", "--broker", "redis://redis:6379", "--workers", "2", "--wait", "60"]
    environment:
      TIDEGATE_TOKEN: ${TIDEGATE_TOKEN:?set it to a random secret}
    ports:
      - "127.0.0.1:8765:8765"
    depends_on:
      redis:
        condition: service_healthy
    # Longer than drain_seconds + 10. Docker's default of 10 s would interrupt the drain.
    stop_grace_period: 30s
    ulimits:
      nofile: 65536
    restart: unless-stopped

  redis:
    image: redis:8
    command: ["redis-server", "--appendonly", "yes"]
    volumes:
      - redis:/data
    healthcheck:
      test: ["CMD", "redis-cli", "-e", "ping"]
      interval: 2s
      retries: 30
    restart: unless-stopped

volumes:
  redis:
