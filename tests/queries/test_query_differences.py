"""The differences between a query's results, through the shipped client."""

import json
import random
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.live.helpers import on_sqlite, read_stream
from tests.queries.query_clients import CLIENT, ROOT, TIMEOUT, on_each_writer, receive, serve
from tests.support.releases import LAST_RELEASE
from tests.support.servers import open_stream, read_until, unchunked, wait_until
from tidegate.queries.evaluation.difference import compute_edit
from tidegate.stream import DetachProtocol

SEPARATORS = ["},", "],", "\n", "\\n", '"', "\\", ",", ">", " ", '},"_meta":', '"result":']
WORDS = [*SEPARATORS, "é", "è", "🌊", "🌋", "\u2028", "\ufeff", "\0", "$&"]


@contextmanager
def follow(url, mode="", client=CLIENT):
    """Yield a function that returns the next value and the type and size of its frames."""
    node = Path(sys.executable).with_name("node")
    command = [node, Path(__file__).with_name("query_viewer.mjs"), client, url, mode]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield lambda: tuple(json.loads(process.stdout.readline()).values())


def build_rows(price=0, count=1000):
    rows = [{"id": n, "title": f"Lot {n} Grüße 🌊 " + "x" * 45, "price": 0} for n in range(count)]
    rows[count // 2]["price"] = price
    return rows


def apply_edit(old, steps):
    pieces = [
        step if isinstance(step, str) else old[step[0] : sum(step)].decode() for step in steps
    ]
    return "".join(pieces).encode()


def change_randomly(rng, rows):
    def write():
        return "".join(rng.choices(WORDS, k=rng.randrange(12)))

    for _ in range(rng.choice([1, 1, 2, 5])):
        index, action = rng.randrange(len(rows)), rng.randrange(6)
        if action == 0:
            rows.insert(index, {"9": write(), "1": [1.0, 1e21, rng.random()], "text": write()})
        elif action == 1 and len(rows) > 20:
            del rows[index : index + 3]
        elif action == 2:
            rows.insert(rng.randrange(len(rows)), rows.pop(index))
        elif action == 3:
            rows.append(rows[index])
        else:
            rows[index] = rows[index] | {"text": write()}
    if rng.random() < 0.1:
        rng.shuffle(rows)


@given(st.lists(st.lists(st.sampled_from([*WORDS, "x" * 40])).map("".join), min_size=1), st.data())
def test_an_edit_builds_the_new_text(pieces, data):
    old, new = ("".join(data.draw(st.lists(st.sampled_from(pieces)))).encode() for _ in range(2))
    assert apply_edit(old, compute_edit(old, new)) == new


@pytest.mark.parametrize(
    ("old_city", "new_city"),
    [("Москва", "Минск"), ("東京", "杭州"), ("🌊", "🌋")],
    ids=["two bytes", "three bytes", "four bytes"],
)
def test_a_copy_ends_between_characters(old_city, new_city):
    """The cities first differ inside a character, after a copy that is not the common prefix."""

    def render(count, city):
        rows = [{"count": count}, {"text": "x" * 40}, {"city": city}]
        return json.dumps(rows, ensure_ascii=False).encode()

    old = render(1, old_city)
    new = render(2, new_city)
    steps = compute_edit(old, new)
    assert apply_edit(old, steps) == new
    assert not any("xxx" in step for step in steps if isinstance(step, str))


@pytest.mark.parametrize(
    "render",
    [
        lambda rows: rows,
        lambda rows: {str(row["id"]): row["price"] for row in rows},
        lambda rows: [row["price"] for row in rows * 2],
        lambda rows: [f"{row['title']} {row['price']}" for row in rows],
        lambda rows: "".join(f"<tr>\n<td>{row['title']}\n<td>{row['price']}\n" for row in rows),
        lambda rows: "".join(f"<li>{row['title']}<b>{row['price']}</b></li>" for row in rows),
    ],
    ids=["rows", "flat", "numbers", "strings", "html", "minified"],
)
def test_distant_changes_give_a_small_edit(render):
    changed = build_rows(7)
    changed[3]["price"] = changed[-3]["price"] = 5
    old, new = (
        json.dumps(render(rows), separators=",:").encode() for rows in (build_rows(), changed)
    )
    steps = compute_edit(old, new)
    assert (apply_edit(old, steps), len(json.dumps(steps)) < 500) == (new, True)


@on_sqlite
@pytest.mark.slow
@pytest.mark.parametrize("changes", [25, pytest.param(300, marks=pytest.mark.long)])
@on_each_writer
def test_each_value_equals_the_servers(engine, http, changes):
    rng, rows, kinds = random.Random(random.random()), build_rows(count=40), set()
    with serve(engine, http=http) as site, ExitStack() as stack:
        viewers = [stack.enter_context(follow(f"{site.url}/1", mode)) for mode in ("", "", "polls")]
        assert [read()[0] for read in viewers] == [0] * 3
        for version in range(changes):
            change_randomly(rng, rows)
            value = [version, *rows]
            if version % 10 > 6:
                value = "".join(f"<li>{row}{row.get('text')}</li>" for row in [{0: version}, *rows])
            site.change(value)
            for number, read in enumerate(viewers):
                received, frames = read()
                assert (received, len(frames)) == (value, 1)
                kinds.add((number, frames[0][0]))
    assert len(kinds) == 6  # each viewer has had differences and whole results


@on_sqlite
@pytest.mark.slow
def test_a_client_that_lacks_the_base_reconnects(engine):
    with serve(engine) as site:
        site.value = build_rows()
        with follow(f"{site.url}/1", "lossy") as read:
            assert read()[0] == build_rows()
            site.change(build_rows(1))
            assert read()[0] == "dropped"
            site.change(value := [*build_rows(1), {}])
            received, frames = read()
            assert (received, [kind for kind, _ in frames]) == (
                value,
                ["query_diff", "query_result"],
            )
            site.change(build_rows(2))
            received, [(kind, size)] = read()
            assert (received, kind, size < 200) == (build_rows(2), "query_diff", True)


@on_sqlite
@pytest.mark.long  # it needs the Git history
@pytest.mark.parametrize("mode", ["", "polls"])
def test_the_released_client_follows_a_query(engine, tmp_path, mode):
    source = f"{LAST_RELEASE}:{CLIENT.relative_to(ROOT)}"
    (client := tmp_path / "client.mjs").write_bytes(
        subprocess.check_output(["git", "show", source], cwd=ROOT)
    )
    with (
        serve(engine) as site,
        follow(f"{site.url}/1", mode, client) as released,
        follow(f"{site.url}/1", mode) as current,
    ):
        assert released()[0] == current()[0] == 0
        for price in range(3):
            site.change(build_rows(price))
            value, [(kind, _)] = released()
            assert value == current()[0] == build_rows(price)
            assert kind == ("query_diff" if price else "query_result")


@on_sqlite
@on_each_writer
@pytest.mark.slow
def test_only_clients_that_ask_get_differences_and_only_smaller_ones(engine, http):
    with (
        serve(engine, http=http) as site,
        read_stream(f"{site.url}/1") as plain,
        read_stream(f"{site.url}/1?tidegate_diff=1") as asking,
    ):
        assert receive(plain) == receive(asking) == 0
        for value, kind in [
            (build_rows(1), "query_result"),
            (build_rows(2), "query_diff"),
            ("other" * 100, "query_result"),
        ]:
            site.change(value)
            assert (receive(plain), next(asking)["type"]) == (value, kind)


@on_sqlite
@pytest.mark.parametrize(("limit", "kind"), [(2000, "query_diff"), (1130, "query_result")])
@pytest.mark.slow
def test_differences_count_in_the_total_but_fail_no_result(engine, limit, kind):
    with (
        serve(engine, queries={"max_total_bytes": limit}) as site,
        read_stream(f"{site.url}/1?tidegate_diff=1") as frames,
    ):
        assert receive(frames) == 0
        site.change("a" * 1000)
        assert receive(frames) == "a" * 1000
        site.change("a" * 900 + "b" * 100)
        assert next(frames)["type"] == kind


@on_sqlite
def test_a_poll_skips_several_results_with_one_difference(engine):
    with serve(engine) as site:
        site.value, url = build_rows(), f"{site.url}/1?tidegate_diff=1"
        with read_stream(url) as frames:
            old = json.dumps(receive(frames), separators=",:", ensure_ascii=False).encode()
            wait_until(lambda: "query_result" in httpx.get(f"{url}&tidegate_poll=1").text, TIMEOUT)
            cursor = httpx.get(f"{url}&tidegate_poll=1").text.rpartition("id: ")[2].strip()
            for price in 1, 2, 3:
                site.change(build_rows(price))
                assert receive(frames) == "query_diff"
            text = httpx.get(f"{url}&tidegate_poll=1", headers={"last-event-id": cursor}).text
    for steps in json.loads(text.rpartition("data: ")[2].split("\n")[0])["data"]["edits"]:
        old = apply_edit(old, steps)
    assert json.loads(old) == build_rows(3)


@on_sqlite
@pytest.mark.slow
@pytest.mark.parametrize("http", ["h11", "httptools", DetachProtocol])
def test_a_slow_client_skips_with_the_systems_send_buffer(engine, http):
    with (
        serve(engine, http=http, listener=socket.create_server(("127.0.0.1", 0))) as site,
        open_stream(site.url.address, "/1", receive_buffer=16384) as slow,
        ExitStack() as stack,
    ):
        # Under plain uvicorn, only the first stream's buffer is limited at once. A later stream
        # waits for a pause that grows with the machine's load, so the slow client opens first.
        read_until(slow, b'"result":0')
        fast = stack.enter_context(read_stream(f"{site.url}/1"))
        assert receive(fast) == 0
        for value in [*(letter * 100_000 for letter in "abcdefghijkl"), "newest"]:
            site.change(value)
            assert receive(fast) == value
        assert read_until(slow, b"newest").count(b"event: query_result") < 8


@on_sqlite
@pytest.mark.slow
@pytest.mark.parametrize("count", range(1, 6))
def test_a_client_that_leaves_its_group_gets_the_result_that_it_lacks(engine, count):
    """With one of these counts, the last result is the first that finds the client busy."""
    path = "/1?tidegate_diff=1"
    with (
        serve(engine, http="h11") as site,
        read_stream(f"{site.url}{path}") as fast,  # a group needs two
        open_stream(site.url.address, path, receive_buffer=16384) as slow,
    ):
        received = read_until(slow, b'"result":0')
        assert receive(fast) == 0
        for letter in "abcde"[:count]:
            site.change(value := "same " * 200 + letter * 400_000 + f" end {letter}")
            assert letter * 1000 in str(next(fast))
        received += read_until(slow, f"{letter} end {letter}".encode())
        if not received.endswith(b"\n\n\r\n"):
            received += read_until(slow, b"\n\r\n")
    text = b""
    for line in unchunked(received).splitlines():
        data = json.loads(line[6:])["data"] if line.startswith(b"data: ") else {}
        text = json.dumps(data["result"]).encode() if "result" in data else text
        for steps in data.get("edits", ()):
            text = apply_edit(text, steps)
    assert json.loads(text) == value
