# Build from the repository root: docker build -f examples/deploy/Dockerfile -t tidegate .
# The full image has the compiler for the C extension.
FROM python:3.15 AS build
WORKDIR /source
COPY pyproject.toml setup.py MANIFEST.in README.md LICENSE ./
COPY src src
RUN python -m venv /opt/tidegate \
    && /opt/tidegate/bin/pip install --no-cache-dir '.[server,cli,redis,postgres,nats]'

FROM python:3.15-slim
COPY --from=build /opt/tidegate /opt/tidegate
RUN install -d -o 10001 -g 10001 /data
ENV PATH="/opt/tidegate/bin:$PATH" TIDEGATE__SERVER__HOST=0.0.0.0
USER 10001:10001
EXPOSE 8765
HEALTHCHECK --interval=10s --timeout=5s \
    CMD ["python", "-c", "import httpx; httpx.get('http://127.0.0.1:8765/readyz', trust_env=False).raise_for_status()"]
ENTRYPOINT ["tidegate"]
CMD ["serve", "--data", "/data"]
