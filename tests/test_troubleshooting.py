"""Every warning that a user of `Live` or the Django app can see is on the troubleshooting page.

The page quotes a fragment of each message in a table's first column, with "…" for a value.
A message that already says all that a row could say is listed in `SELF_EXPLANATORY` instead,
and the report of an unexpected exception in `TRACEBACKS`.
"""

import ast
import re
from functools import cache
from itertools import chain
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
SOURCE = ROOT / "src/tidegate"
PAGE = ROOT / "docs/guides/troubleshooting.md"

# Files and packages whose messages such a user never sees.
OUT_OF_SCOPE = (
    # `tidegate serve` and the other commands
    "_internal/pid_file.py",
    "cli/",
    "server/",
    "stream/_uvicorn/acceptor.py",
    "stream/_uvicorn/fast_protocol.py",
    "stream/_uvicorn/server.py",
    # `Channel`, `Sessions` and the Python client
    "channel/channel.py",
    "channel/diagnostics.py",
    "channel/options.py",
    "channel/subscription.py",
    "client/",
    "sessions/",
    # Parts of the event bus that an application has to add itself
    "events/middleware/logging.py",
    "events/transports/jetstream/",
    "events/transports/live_http.py",
    "events/transports/redis_stream/",
)

# Functions that log the text that their callers in the same module pass.
LOG_HELPERS = {
    "live/pages/refresh_warnings.py": "_log_once",
    "live/pages/session_changes.py": "_log_once",
}

# Modules that log a text which other code has built, with a fragment of each such text.
BUILT_ELSEWHERE = {
    "backends/nats/connection.py": ["NATS cannot store more in"],
    "django/service.py": ["through the database's ON DELETE action"],
    "events/bus.py": [
        "is never used",
        "so the sink is ignored",
        "loses its events when the process exits",
    ],
    "gateway/publish/side_effects.py": [
        "A poll or the opening of a stream at",
        "reconnects for ever",
    ],
}

CLIENT = "js/src"  # stands for a module below

# By module, a fragment of each message that gives its cause, and the fix if any is needed.
SELF_EXPLANATORY = {
    CLIENT: ["Found no block", "New hx- attributes do nothing"],
    "_internal/forking.py": ["This process forked while Tidegate was using"],
    "_internal/private_names.py": ["no longer uses"],
    "backends/cleanup/flask_contexts.py": ["gets its own db.session for each call"],
    "backends/cleanup/handlers.py": ["returned with a SQLAlchemy transaction open"],
    "backends/postgres/listener.py": ["A test notification did not arrive on listen_url"],
    "backends/redis/client.py": ["Ignored the URL options"],
    "backends/sql/database.py": ["Ignored the URL options"],
    "backends/sql/drivers.py": ["Ignored the options in PGOPTIONS or PGSERVICE"],
    "backends/sql/sqlite_watcher.py": ["Tidegate cannot run its Python child process"],
    "capture/django/recording.py": ["no longer marks the transactions of TestCase"],
    "capture/misses.py": ["without an event on every affected channel"],
    "capture/models.py": ["carries only its primary key", "which may be another owner's"],
    "capture/raw_sql.py": ["Raw SQL wrote the watched table"],
    "capture/sqlalchemy/warnings.py": ["makes the database write"],
    "capture/unwatched.py": [
        "read tables that nothing watches",
        "the page follows none of their channels",
    ],
    "channel/budget.py": ["in-memory history reached max_history_bytes"],
    "django/cors.py": ["django-cors-headers does not allow"],
    "django/schema.py": ["Kept Tidegate's tables"],
    "django/service.py": [
        "To serve streams from several processes",
        "are not relayed. If it has none",
        "through the database's ON DELETE action",
    ],
    "events/bus.py": [
        "is never used",
        "so the sink is ignored",
        "loses its events when the process exits",
    ],
    "events/consume/handler_health.py": [
        "has not returned for",
        "reads no new events, because too many are waiting for retries",
    ],
    "events/consume/runner.py": ["exceeded their timeout are still running"],
    "events/outbox/backlog_check.py": ["Events have waited in the outbox of"],
    "events/outbox/handlers/registry.py": [
        "stay unclaimed, because it is unknown",
        "is not running, so its jobs wait",
        "has stopped, but still collects jobs",
        "has a narrower pattern than before",
    ],
    "events/outbox/handlers/worker.py": [
        "while the relay could not renew its lease",
        "cannot decode event …, and retries it in this process",
    ],
    "events/outbox/relay/checkpoint_sender.py": [
        "has lost events that it had accepted",
        "older than the outbox's journal",
        "has lost events that the outbox no longer has",
        "has lost gaps, or events that middleware added",
        "and sending it again has failed",
        "was emptied. Its clients resync",
        "was emptied. Its events are not sent again",
    ],
    "events/outbox/relay/lease.py": ["lost its lease and registers again"],
    "events/outbox/relay/relay.py": [
        "Another gateway receives this outbox's events",
        "overrides publish, so the relay cannot repair it",
    ],
    "events/outbox/sessions.py": ["no longer has Session._flushing"],
    "gateway/access/access.py": [
        "authorize must return a Grant or None",
    ],
    "gateway/brokers/memory.py": ["idempotency keys fill half of max_history_bytes"],
    "gateway/brokers/redis/broker.py": ["has maxmemory-policy"],
    "gateway/brokers/sqlite/schema.py": ["migrating the history file"],
    "gateway/node/losses.py": [
        "too many channels to watch them all",
        "the broker lost acknowledged events",
    ],
    "gateway/publish/side_effects.py": [
        "and another refresh had caused it",
        "A poll or the opening of a stream at",
        "reconnects for ever",
    ],
    "integrations/common.py": ["a source has yielded a chunk of type"],
    "live/brokers/history_file.py": ["History stays in memory"],
    "live/brokers/mysql_history.py": ["may lack the latest revocations"],
    "live/outbox.py": ["A session that is not connected to"],
    "live/pages/refresh_warnings.py": [
        "without a request, so the block is plain HTML",
        "queued a message for its user",
    ],
    "live/pages/session_changes.py": [
        "scripts changed the session keys",
        "changed only numbers or times in the session keys",
    ],
    "live/runtime.py": ["This process did not run for"],
    "live/streams/grants.py": ["channels, and the limit is"],
    "live/wsgi/push/answers.py": ["its answers will look complete"],
    "live/wsgi/push/capacity.py": [
        "Streams are not limited",
        "This process pushes to its limit of",
    ],
    "live/wsgi/request_context.py": ["cannot inspect this Flask's contexts"],
    "runs/body.py": ["where a failed answer can look"],
    "runs/runs.py": ["the event loop was blocked for"],
    "runs/sources.py": ["the source of a run has not closed within"],
    "stream/_uvicorn/self_check.py": ["failed the socket detach self-check"],
    "stream/descriptors.py": ["Streams are refused, because this process is near its limit"],
    "stream/engine/connection.py": ["was already closed by other code"],
}

# By module, the whole messages that only introduce the traceback of an unexpected exception.
TRACEBACKS = {
    "capture/reads.py": ["Could not find the models of …."],
    "capture/unwatched.py": ["Could not check whether the tables of … are watched."],
    "events/consume/dispatch.py": ["A dispatcher's worker failed."],
    "events/consume/reporting.py": ["the error sink failed on … …"],
    "events/consume/subscriptions.py": ["… could not be subscribed"],
    "events/middleware/metrics.py": [
        "the metrics recorder failed; further failures are not logged"
    ],
    "gateway/brokers/sqlite/thread.py": [
        "completing a job failed",
        "…: cleanup failed",
        "…: … jobs failed",
        "delivering an event failed",
    ],
    "gateway/http/admin_routes.py": ["cannot read the event streams"],
    "gateway/node/node.py": ["node …: the … failed", "node …: housekeeping failed"],
    "gateway/node/reader.py": ["channel …: cannot deliver the snapshot"],
    "live/wsgi/push/opening.py": ["A stream failed"],
    "runs/producer.py": ["the generator of … failed"],
    "runs/sources.py": ["cannot close the source of a run"],
    "stream/asgi_writer.py": ["stream … failed"],
    "stream/engine/connection.py": ["an end callback of stream … failed"],
    "stream/engine/engine.py": ["a stream failed", "a stream's background task failed"],
    "stream/pipe.py": ["A stream failed"],
}

# The page's fragments that stand for several messages, with their number. Any other fragment
# stands for one message, so that a new message cannot pass by containing the same words.
SHARED_FRAGMENTS = {
    "Live updates are not running": 2,
    "sends unfiltered values": 2,
    "on_end of": 3,
    "The id sequence of": 2,
    "is unreadable and was marked dead": 2,
    "so its history starts again": 4,
    "; reconnecting": 2,
    "cannot fetch the snapshot": 2,
}

LOG_METHODS = {"warning", "error", "exception", "critical", "log"}
PLACEHOLDER = re.compile(r"%[.\d]*[sdrafg]")
LOGGED_ONCE = re.compile(r"Logged (only )?once[^.]*\.")
CONSOLE_CALL = re.compile(r"""(?:warnOnce|console\.warn|console\.error)\(\s*(["'`])(.*?)\1""")


@cache
def list_fragments():
    """Return the code spans in the first column of the page's tables of messages."""
    tables = PAGE.read_text(encoding="utf-8").partition("## In the browser's console")[2]
    cells = re.findall(r"^\| (.*?) \|", tables, re.MULTILINE)
    return [fragment for cell in cells for fragment in re.findall(r"`([^`]+)`", cell)]


def is_documented(message, module):
    if message in TRACEBACKS.get(module, ()):
        return True
    fragments = [*list_fragments(), *SELF_EXPLANATORY.get(module, ())]
    return any(fragment in message for fragment in fragments)


@cache
def parse_modules():
    return {
        path.relative_to(SOURCE).as_posix(): ast.parse(path.read_text(encoding="utf-8"))
        for path in sorted(SOURCE.rglob("*.py"))
    }


def read_text(node):
    """Return the text of a string literal, or None for another node."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return PLACEHOLDER.sub("…", node.value)
    if isinstance(node, ast.JoinedStr):
        return "".join(read_text(part) or "…" for part in node.values)
    return None


def read_message(call, variables):
    """Return the texts in a call's arguments, including those of the variables that they name."""
    texts = []
    for argument in call.args:
        for node in ast.walk(argument):
            if isinstance(node, ast.Name):
                texts.append(variables.get(node.id))
            else:
                texts.append(read_text(node))
    return " ".join(filter(None, texts))


def read_variables(statements):
    """Return the strings that these statements assign, by the variable's name."""
    variables = {}
    for statement in statements:
        if isinstance(statement, ast.Assign):
            variables[ast.unparse(statement.targets[0])] = read_text(statement.value)
        elif isinstance(statement, ast.AnnAssign):
            variables[ast.unparse(statement.target)] = read_text(statement.value)
    return variables


def is_warning(call, helper):
    function = call.func
    if isinstance(function, ast.Name):
        return function.id == helper
    if not isinstance(function, ast.Attribute):
        return False
    if function.attr in LOG_METHODS:
        return "log" in ast.unparse(function.value).lower()
    if function.attr == "warn":
        return ast.unparse(function.value) == "warnings"
    return function.attr == helper


def find_warnings(tree, helper=None):
    """Return the messages of a module's log calls at the level of a warning or above."""
    constants = read_variables(tree.body)
    messages = []

    def visit(node, function):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            if node.name == helper:
                return
            function = node
        if isinstance(node, ast.Call) and is_warning(node, helper):
            variables = read_variables(ast.walk(function)) if function else {}
            messages.append(read_message(node, constants | variables))
        for child in ast.iter_child_nodes(node):
            visit(child, function)

    visit(tree, None)
    return messages


def has_words(message):
    return bool(re.search(r"[a-z]+ [a-z]+", LOGGED_ONCE.sub("", message)))


def read_client():
    paths = sorted((ROOT / "js/src").rglob("*.ts"))
    return "\n".join(path.read_text(encoding="utf-8") for path in paths)


def list_console_messages():
    client = read_client()
    messages = [text for _, text in CONSOLE_CALL.findall(client)]
    messages.remove("Tidegate: ${message}")  # the call inside warnOnce
    codes = re.findall(r'(?:TidegateError\(|wrapError\(\w+, )"(\w+_failed)"', client)
    assert messages
    assert codes
    return messages + codes


@cache
def collect_warnings():
    """Return each message of the log and the console as a pair of its module and its text."""
    warnings = {(CLIENT, message) for message in list_console_messages()}
    for module, tree in parse_modules().items():
        if module.startswith(OUT_OF_SCOPE):
            continue
        for message in find_warnings(tree, LOG_HELPERS.get(module)):
            if has_words(message) or module not in BUILT_ELSEWHERE:
                warnings.add((module, message))
        warnings.update((module, text) for text in BUILT_ELSEWHERE.get(module, ()))
    return frozenset(warnings)


def find_problems(warnings):
    problems = [
        f"Add this message of {module} to {PAGE.name}, or to SELF_EXPLANATORY: {message}"
        for module, message in sorted(warnings)
        if not is_documented(message, module)
    ]
    for fragment in list_fragments():
        matches = [message for _, message in warnings if fragment in message]
        # The page also quotes errors, which are only a value in a warning.
        if matches and len(matches) != SHARED_FRAGMENTS.get(fragment, 1):
            problems.append(f"If the row {fragment!r} fits {matches}, update SHARED_FRAGMENTS.")
    for module, fragments in SELF_EXPLANATORY.items():
        messages = [message for source, message in warnings if source == module]
        for fragment in fragments:
            matches = [message for message in messages if fragment in message]
            if len(matches) != 1:
                problems.append(f"{fragment!r} must exempt one message of {module}, not {matches}.")
    return problems


def logs_traceback(call):
    if ast.unparse(call.func).endswith(".exception"):
        return True
    return any(keyword.arg == "exc_info" for keyword in call.keywords)


def test_each_warning_is_on_the_page():
    assert find_problems(collect_warnings()) == []


def test_messages_that_are_exempt_for_their_traceback_log_one():
    for module, messages in TRACEBACKS.items():
        calls = [node for node in ast.walk(parse_modules()[module]) if isinstance(node, ast.Call)]
        with_traceback = {read_message(call, {}) for call in calls if logs_traceback(call)}
        assert set(messages) <= with_traceback, module


def test_quoted_messages_exist():
    texts = [read_text(node) for tree in parse_modules().values() for node in ast.walk(tree)]
    source = "\n".join([*filter(None, texts), read_client()])
    fragments = chain(list_fragments(), *BUILT_ELSEWHERE.values())
    assert [fragment for fragment in fragments if fragment not in source] == []


def test_no_row_only_refers_to_its_message():
    cell = re.compile(r"\| The message gives the (cause and the )?fix\. \|")
    rows = [row for row in PAGE.read_text(encoding="utf-8").splitlines() if cell.search(row)]
    assert rows == [], "Delete these rows, and add their messages to SELF_EXPLANATORY."


def test_the_listed_modules_exist():
    listed = [*OUT_OF_SCOPE, *LOG_HELPERS, *BUILT_ELSEWHERE]
    assert [path for path in listed if not (SOURCE / path).exists()] == []


@pytest.mark.parametrize(
    "source",
    [
        '_LOG.warning("The moon %s is full", name)',
        'logging.getLogger("tidegate").error(f"The moon {name} is full")',
        '_FULL: Final = "The moon %s is full"\ndef check(): self._log.exception(_FULL, name)',
        'def check():\n problem = f"The moon {name} is full"\n _log.warning("%s", problem)',
        'def _warn(text): _log.warning("%s", text)\n_warn(f"The moon {name} is full")',
    ],
)
def test_a_new_warning_is_noticed(source):
    (message,) = find_warnings(ast.parse(source), helper="_warn")
    assert "The moon … is full" in message
    assert not is_documented(message, "events/bus.py")


@pytest.mark.parametrize(
    ("module", "message"),
    [
        ("events/bus.py", "Invoice cleanup failed, and rows were lost"),
        ("gateway/brokers/sqlite/thread.py", "…: cleanup failed, and rows were lost"),
        ("live/service.py", "a stream failed"),
        ("live/service.py", "The invoice is never used"),
        ("events/bus.py", "The invoice is never used"),
        ("events/bus.py", "The invoice cannot be read"),
        ("events/bus.py", "An invoice was lost; reconnecting"),
        (CLIENT, "The invoice is never used"),
    ],
)
def test_a_new_warning_with_the_words_of_another_is_noticed(module, message):
    problems = find_problems(collect_warnings() | {(module, message)})
    assert any(message in problem for problem in problems)
