"""Orders of AG-UI events around tool calls, which a replay must turn into the same messages."""

RAW = {"type": "RAW", "event": {}}
HELPER = {"subagentRunId": "helper"}


def build_call(name, **fields):
    call = {"toolCallId": name}
    return [
        {"type": "TOOL_CALL_START", "toolCallName": "read"} | call | fields,
        {"type": "TOOL_CALL_ARGS", "delta": "{"} | call,
        RAW,
        {"type": "TOOL_CALL_ARGS", "delta": "}"} | call,
        {"type": "TOOL_CALL_END"} | call,
    ]


def build_result(name):
    fields = {"messageId": f"result-{name}", "toolCallId": name, "content": "line\n" * 20}
    return {"type": "TOOL_CALL_RESULT"} | fields


def build_message(name, family="TEXT", role="assistant"):
    message = {"messageId": name}
    return [
        {"type": f"{family}_MESSAGE_START", "role": role} | message,
        {"type": f"{family}_MESSAGE_CONTENT", "delta": f"About {name}."} | message,
        {"type": f"{family}_MESSAGE_END"} | message,
    ]


def build_reasoning(name):
    return build_message(name, "REASONING", "reasoning")


def build_chunks(family, **first):
    """Only the first chunk has an id."""
    kind = {"type": f"{family}_CHUNK"}
    return [kind | {"delta": "["} | first, RAW, kind | {"delta": "]"}]


def build_step(name):
    return [*build_message(f"text-{name}"), *build_call(name), build_result(name)]


SCRIPTS = {
    "many-calls": [event for number in range(100) for event in build_step(f"call-{number}")],
    "late-results": [
        *build_call("a", parentMessageId="parent"),
        *build_call("b", parentMessageId="parent"),
        *build_message("meanwhile"),
        build_result("b"),
        build_result("a"),
        *build_message("answer"),
    ],
    "text-around-a-call": [
        *build_message("parent")[:2],
        *build_call("a", parentMessageId="parent"),
        *build_message("parent")[1:],
        *build_call("b", parentMessageId="later"),
        *build_message("later"),
    ],
    "chunks-without-ids": [
        *build_chunks("TEXT_MESSAGE", messageId="before"),
        *build_chunks("TOOL_CALL", toolCallId="a", toolCallName="read"),
        build_result("a"),
        *build_chunks("REASONING_MESSAGE", messageId="thought"),
        *build_chunks("TEXT_MESSAGE", messageId="after"),
    ],
    "reasoning-after-a-call": [
        *build_step("a"),
        *build_reasoning("first"),
        *build_step("b"),
        *build_reasoning("second"),
        *build_message("answer"),
    ],
    "reasoning-before-a-call": [
        *build_reasoning("first"),
        *build_call("a"),
        {
            "type": "REASONING_ENCRYPTED_VALUE",
            "subtype": "tool-call",
            "entityId": "a",
            "encryptedValue": "signature",
        },
        *build_reasoning("second"),
    ],
    "subagent": [
        {"type": "SUBAGENT_STARTED", "name": "helper"} | HELPER,
        {"type": "TEXT_MESSAGE_CHUNK", "messageId": "main", "delta": "Before"},
        *[event | HELPER for event in build_step("a")],
        {"type": "TEXT_MESSAGE_CHUNK", "delta": " and after."},
        {"type": "SUBAGENT_FINISHED"} | HELPER,
    ],
    "snapshot-between-calls": [
        *build_step("a"),
        {"type": "MESSAGES_SNAPSHOT", "messages": [{"id": "q", "role": "user", "content": "?"}]},
        *build_step("b"),
    ],
    "activity-after-a-call": [
        *build_step("a"),
        {"type": "ACTIVITY_SNAPSHOT", "messageId": "plan", "activityType": "plan", "content": {}},
        *build_step("b"),
    ],
    "failure-in-a-call": [
        *build_step("a"),
        *build_call("b")[:3],
        {"type": "RUN_ERROR", "message": "Overloaded"},
    ],
}
