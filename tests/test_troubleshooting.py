"""Every warning that a user of `Live` or the Django app can see is on the troubleshooting page.

The page quotes a fragment of each message in a table's first column, with "…" for a value.
A message that already says all that a row could say is listed in `SELF_EXPLANATORY` instead.
"""

import ast
import re
from functools import cache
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
    "queries/serialization/annotation_filter/filtering.py": "_warn",
}

# Modules that log a text which other code has built, with a fragment of each such text.
BUILT_ELSEWHERE = {
    "backends/nats/connection.py": ["NATS cannot store more in"],
    "capture/sqlalchemy/warnings.py": [
        "can give different values the same name",
        "can give the same name",
    ],
    "capture/tenants.py": ["does not tell them apart"],
    "django/service.py": ["can give the same name", "through the database's ON DELETE action"],
    "events/bus.py": [
        "is never used",
        "so the sink is ignored",
        "loses its events when the process exits",
    ],
    "gateway/publish/side_effects.py": [
        "and another refresh had caused it",
        "A poll or the opening of a stream at",
        "reconnects for ever",
    ],
}

# Fragments of messages that already say all that a row could say.
SELF_EXPLANATORY = (
    # Browser
    "Found no block",
    "New hx- attributes do nothing",
    # Starting and serving
    "no longer uses",
    "no longer has Session._flushing",
    "no longer marks the transactions of TestCase",
    "does not provide the scope key",
    "failed the socket detach self-check",
    "Another process receives this database's events",
    "Another gateway receives this outbox's events",
    "To serve streams from several processes",
    "is local to one process",
    "Live updates need a real thread",
    "This process did not run for",
    "django-cors-headers does not allow",
    "channels, and the limit is",
    "Ignored the URL options",
    "Ignored the options in PGOPTIONS or PGSERVICE",
    "History stays in memory",
    "This process pushes to its limit of",
    "Streams are not limited",
    "Live updates need a thread",
    "Streams are refused, because this process is near its limit",
    "the journal of an unfinished transaction",
    "use only the engine's URL",
    "are not relayed. If it has none",
    "Kept Tidegate's tables",
    "are from an earlier release. Run",
    # Watched models
    "can give different values the same name",
    "Raw SQL wrote the watched table",
    "without an event on every affected channel",
    "read tables that nothing watches",
    "the page follows none of their channels",
    "makes the database write",
    "through the database's ON DELETE action",
    "carries only its primary key",
    "A session that is not connected to",
    # Pages and sessions
    "changed only numbers or times in the session keys",
    "and another refresh had caused it",
    "A poll or the opening of a stream at",
    "reconnects for ever",
    "without a request, so the block is plain HTML",
    "queued a message for its user",
    "scripts changed the session keys",
    # Live queries
    "sends aliases as keys, unlike its Ninja route",
    "returns a dict where its annotation names a collection",
    "sends the default of",
    # Runs
    "a source has yielded a chunk of type",
    "the event loop was blocked for",
    "its answers will look complete",
    "where a failed answer can look",
    "the source of a run has not closed within",
    "cannot inspect this Flask's contexts",
    # Handlers
    "while the relay could not renew its lease",
    "cannot decode event …, and retries it in this process",
    "has not returned for",
    "exceeded their timeout are still running",
    "returned with a SQLAlchemy transaction open",
    "returned with uncommitted writes",
    "overrides publish, so the relay cannot repair it",
    "is never used",
    "so the sink is ignored",
    "loses its events when the process exits",
    "is now a dead row: handler",
    "seems to replace it",
    "reaches only one of them",
    # Outbox and database
    "Events have waited in the outbox of",
    "A test notification did not arrive on listen_url",
    "lost its lease and registers again",
    "Tidegate cannot run its Python child process",
    "This process forked while Tidegate was using",
    "is new or was emptied",
    "has lost events that it had accepted",
    "older than the outbox's journal",
    "has lost events that the outbox no longer has",
    "the broker lost acknowledged events",
    "too many channels to watch them all",
    # Broker and streams
    "migrating the history file",
    "has maxmemory-policy",
    "idempotency keys fill half of max_history_bytes",
    "in-memory history reached max_history_bytes",
    "authorize failed",
    "authorize must return a Grant or None",
    "this Gateway has no authorization",
    "was already closed by other code",
    # These name what failed, and add the error or its traceback.
    "The watched models could not be checked",
    "Could not check whether the tables of",
    "Could not find the models of",
    "the generator of … failed",
    "cannot close the source of a run",
    "the error sink failed on",
    "is waiting:",
    "could not be subscribed",
    "cannot fetch keys from access.jwks_url",
    "the request to access.webhook failed",
    "cannot fetch the snapshot",
    "fetching the snapshot timed out",
    "cannot deliver the snapshot",
    "failed, retrying",
    "Cannot catch up after sleeping",
    "Waiting up to",
    "Outbox rows are waiting for",
    "A stream failed",
    "a stream failed",
    "stream … failed",
    "a stream's background task failed",
    "an end callback of stream",
    "node …: the … failed",
    "cannot read the event streams",
    "housekeeping failed",
    "completing a job failed",
    "cleanup failed",
    "jobs failed",
    "delivering an event failed",
    "has not ended within",
    "A dispatcher's worker failed",
    "the metrics recorder failed",
)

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


def is_documented(message):
    return any(fragment in message for fragment in (*list_fragments(), *SELF_EXPLANATORY))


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


def test_each_logged_warning_is_on_the_page():
    missing = []
    for module, tree in parse_modules().items():
        if module.startswith(OUT_OF_SCOPE):
            continue
        for message in find_warnings(tree, LOG_HELPERS.get(module)):
            if module in BUILT_ELSEWHERE and not has_words(message):
                missing += [text for text in BUILT_ELSEWHERE[module] if not is_documented(text)]
            elif not is_documented(message):
                missing.append(f"{module}: {message}")
    assert missing == [], f"Add these messages to {PAGE.name} with a fix, or to SELF_EXPLANATORY."


def test_each_console_message_is_on_the_page():
    client = read_client()
    messages = [text for _, text in CONSOLE_CALL.findall(client)]
    messages.remove("Tidegate: ${message}")  # the call inside warnOnce
    codes = re.findall(r'(?:TidegateError\(|wrapError\(\w+, )"(\w+_failed)"', client)
    assert messages
    assert codes
    assert [text for text in messages + codes if not is_documented(text)] == []


def test_quoted_and_exempt_messages_exist():
    texts = [read_text(node) for tree in parse_modules().values() for node in ast.walk(tree)]
    source = "\n".join([*filter(None, texts), read_client()])
    fragments = [*list_fragments(), *SELF_EXPLANATORY]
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
    assert not is_documented(message)
