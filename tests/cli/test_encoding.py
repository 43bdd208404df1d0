"""Decoding input in the encodings that Windows uses."""

import sys

import pytest

from tidegate.cli.publishing.records import RecordReader

TEXT = '{"type":"a","data":"Zoë"}\r\n{"type":"b","data":"€ \\ud83c"}'


@pytest.mark.parametrize(
    ("data", "encoding"),
    [
        (TEXT.encode(), None),
        (TEXT.encode("utf-8-sig"), None),
        (TEXT.encode("utf-8-sig"), "utf-8"),
        (TEXT.encode("cp1252"), "cp1252"),
        (TEXT.encode("utf-16"), "utf-16"),
        (f"\ufeff{TEXT}".encode("utf-16-be"), "utf-16"),
        (TEXT.encode("utf-16-le"), "utf-16-le"),
    ],
    ids=range(7),
)
def test_input_is_decoded_however_it_is_split(data, encoding):
    reader = RecordReader(encoding=encoding)
    results = [reader.feed(bytes([byte])) for byte in data] + [reader.close()]
    assert [record.event["data"] for records, _ in results for record in records] == [
        "Zoë",
        "€ \ud83c",
    ]


@pytest.mark.parametrize(
    ("encoding", "options"),
    [
        ("utf-16", []),
        ("utf-16-le", []),
        ("utf-16-be", []),
        ("utf-16-le", ["--encoding", "utf-16"]),
    ],
)
def test_publish_refuses_utf_16_without_its_name(cli, served, session_id, encoding, options):
    data = "hunter2\r\nok\r\n".encode(encoding)
    done = cli("publish", f"session/{session_id}", "--stdin", *options, stdin=data, url=served.url)
    assert done.returncode == 2
    assert "is not UTF-" in done.stderr
    assert "utf-16-le" in done.stderr
    assert "nothing was published" in done.stderr
    assert "hunter2" not in done.stderr


@pytest.mark.parametrize(
    "data", [b"ok\nZo\xeb\nlater\n", b"ok\nh\0i\0", b"ok\rZo\xc3"], ids=range(3)
)
def test_publish_stops_at_an_undecodable_line(cli, served, session_id, data):
    done = cli("publish", f"session/{session_id}", "--stdin", stdin=data, url=served.url)
    assert done.returncode == 2
    assert "line 2 " in done.stderr
    assert "--encoding" in done.stderr
    assert served.pairs(session_id) == [("message", "ok")]


def test_publish_uses_the_given_encoding(cli, served, session_id):
    options = ["--ndjson", "--encoding", "cp1252", "--token", "\ufefftoken\r"]
    cli("publish", f"session/{session_id}", *options, stdin=TEXT.encode("cp1252"), url=served.url)
    assert served.pairs(session_id) == [("a", "Zoë"), ("b", "€ \ufffd")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("encoding", "options", "line"),
    [
        ("utf-16", ["--encoding", "utf-16"], "Zoë"),
        ("cp1252", ["--encoding", "cp1252"], "Zoë"),
        ("cp1252", [], "Zo\ufffd"),
    ],
)
def test_pipe_decodes_output_or_warns(cli, served, session_id, encoding, options, line):
    data = "ok\r\nZoë\r\n".encode(encoding)
    command = [sys.executable, "-c", f"import os; os.write(1, {data!r})"]
    done = cli("pipe", f"session/{session_id}", "-q", *options, *command, url=served.url)
    assert served.pairs(session_id)[1][1]["line"] == line
    assert ("line 2 of stdout is not UTF-8" in done.stderr) == (line != "Zoë")
