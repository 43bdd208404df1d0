"""Redis URLs and the startup check."""

import asyncio
import subprocess
import sys
import traceback

import pytest

from tests.support.redis_servers import redis_sentinel, redis_server
from tidegate.backends.redis.client import RedisUrl, check_server
from tidegate.errors import BrokerUnavailable, ConfigError


@pytest.mark.parametrize(
    ("text", "shown", "db"),
    [
        ("redis://:s3%2Fcret@host", "redis://host:6379", 0),
        ("REDISS://app:s3%2Fcret@[::1]:7/2?ssl_cert_reqs=none", "rediss://[::1]:7", 2),
        ("redis+unix://:s3%2Fcret@/run/r.sock?db=3", "redis+unix:///run/r.sock", 3),
        ("redis+sentinel://:s3%2Fcret@a,b:1/main/4", "redis+sentinel://a:26379,b:1/main", 4),
        ("rediss+cluster://:s3%2Fcret@a:1,b", "rediss+cluster://a:1,b:6379", 0),
        ("valkeys://:s3%2Fcret@h/1/?ssl_cert_reqs=CERT_REQUIRED", "rediss://h:6379", 1),
        ("valkey://:s3%2Fcret@h?ssl=True&health_check_interval=30", "rediss://h:6379", 0),
        ("redis://h?username=app&password=s3%2Fcret&pool_size=5", "redis://h:6379", 0),
        ("redis+socket:///r.sock?virtual_host=2&password=s3%2Fcret", "redis+unix:///r.sock", 2),
    ],
)
def test_url_forms(text, shown, db):
    url = RedisUrl.parse(text)
    assert (str(url), url.db, url.credentials["password"]) == (shown, db, "s3/cret")
    assert "cret" not in repr(url)


@pytest.mark.parametrize(
    ("text", "fix"),
    [
        ("redis:s3cret@host", "must start with"),
        ("redis://user:s3cret", "HOST:PORT"),
        ("redis://:s3cret@", "HOST:PORT"),
        ("redis://:s3cret/x@host", "percent-encode"),
        ("redis://:x?s3cret@host", "percent-encode"),
        ("redis://host?wait_replicas=all", "number of replicas"),
        ("redis://a,b", "several hosts"),
        ("redis://host/s3cret", "database"),
        ("redis+cluster://host/1", "database"),
        ("redis+sentinel://host", "service name"),
        ("redis+unix://relative", "absolute path"),
        ("redis://host?passwd=s3cret", "unknown option"),
        ("rediss://host?ssl_min_version=1.2", "771 for TLS 1.2"),
        ("redis://host?ssl_ca_certs=ca.pem", "unknown option"),
        ("redis://host?prefix={app}", "prefix may contain"),
        ("rediss://host?ssl_cert_reqs=maybe", "required or none"),
    ],
)
def test_invalid_url_names_the_fix_and_hides_the_password(text, fix):
    with pytest.raises(ConfigError, match=fix) as raised:
        RedisUrl.parse(text)
    assert "s3cret" not in "".join(traceback.format_exception(raised.value))


async def assert_rejected(url, message, error=ConfigError):
    with pytest.raises(error, match=message) as raised:
        await check_server(RedisUrl.parse(url))
    assert "s3cret" not in "".join(traceback.format_exception(raised.value))


async def test_startup_errors():
    with redis_server("requirepass s3cret") as redis:
        server = f"127.0.0.1:{redis.port}"
        await assert_rejected(redis.url, "rejected the credentials")
        await assert_rejected(f"redis://:s3cret2@{server}", "rejected the credentials")
        await assert_rejected(f"redis://:s3cret@{server}/99", "DB index")
        await assert_rejected(f"redis+cluster://:s3cret@{server}", "Use a redis:// URL")
        redis.kill()
        await assert_rejected(f"redis://:s3cret@{server}", "cannot connect", BrokerUnavailable)


async def test_ignored_options_are_reported(redis_url, caplog):
    await check_server(RedisUrl.parse(f"{redis_url}?socket_timeout=1"))
    assert "Ignored the URL options socket_timeout" in caplog.text


async def test_old_server_is_rejected():
    async def respond(reader, writer):
        async for line in reader:
            if line.startswith(b"*"):
                writer.write(b"$20\r\nredis_version:6.2.14\r\n")
        writer.close()
        closed.set()

    closed = asyncio.Event()
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        await assert_rejected(f"redis://127.0.0.1:{port}", "version 6.2.14. Upgrade")
        await closed.wait()


@pytest.mark.backends
async def test_sentinel_startup_errors():
    with redis_sentinel() as redis:
        await assert_rejected(redis.url + "x", r"Use one of \['tidegate'\]")
        await assert_rejected(redis.sentinel.url, r"Use a redis\+sentinel:// URL")
        await assert_rejected(redis.replica.url, "is a replica")
        await assert_rejected(redis.url + "?sentinel_password=s3cret", "sentinel_password")


@pytest.mark.slow
@pytest.mark.parametrize("module", ["redis", "hiredis"])
def test_missing_library_names_the_extra(module):
    code = f"import sys, tidegate; sys.modules['{module}'] = None; tidegate.Gateway('redis://host')"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False)
    assert b"pip install 'tidegate[redis]'" in result.stderr
