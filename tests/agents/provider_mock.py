"""A mock of OpenAI's and Anthropic's APIs that counts the words that it sends."""

import asyncio
import json
import threading
from dataclasses import dataclass, field

from fastapi import FastAPI
from fastapi.responses import StreamingResponse


@dataclass
class Answer:
    """It pauses after its first word, until `resumed` is set."""

    words: int
    seconds_per_word: float = 0
    is_reasoning: bool = False  # The words after the first are reasoning, which has no text.
    sent: int = 0
    resumed: threading.Event = field(default_factory=threading.Event)
    closed: threading.Event = field(default_factory=threading.Event)

    async def stream(self, opening, encode, closing):
        try:
            yield opening
            self.sent += 1
            yield encode("first", is_reasoning=False)
            while not self.resumed.is_set():  # noqa: ASYNC110 - set by another thread
                await asyncio.sleep(0.005)
            while self.sent < self.words:
                self.sent += 1
                yield encode(" word", is_reasoning=self.is_reasoning)
                await asyncio.sleep(self.seconds_per_word)
            yield closing
        finally:
            self.closed.set()


def create_mock(answers):
    """`answers` maps each question to its `Answer`."""
    app = FastAPI()

    def respond(body, *parts):
        answer = answers[body["messages"][0]["content"]]
        return StreamingResponse(answer.stream(*parts), media_type="text/event-stream")

    @app.post("/chat/completions")
    async def complete_openai(body: dict):
        def encode(word, *, is_reasoning):
            return encode_delta({"reasoning_content" if is_reasoning else "content": word})

        closing = encode_delta({}, "stop") + encode_choices([]) + "data: [DONE]\n\n"
        return respond(body, encode_delta({"role": "assistant", "content": ""}), encode, closing)

    @app.post("/v1/messages")
    async def complete_anthropic(body: dict):
        def encode(word, *, is_reasoning):
            delta = {"type": "text_delta", "text": word}
            if is_reasoning:
                delta = {"type": "thinking_delta", "thinking": word}
            return encode_event("content_block_delta", index=int(is_reasoning), delta=delta)

        usage = {"input_tokens": 1, "output_tokens": 1}
        message = {"id": "m", "type": "message", "role": "assistant", "content": [], "usage": usage}
        opening = encode_event("message_start", message=message)
        for index, kind in enumerate(["text", "thinking"]):
            block = {"type": kind, kind: ""}
            opening += encode_event("content_block_start", index=index, content_block=block)
        return respond(body, opening, encode, encode_event("message_stop"))

    return app


def encode_delta(delta, finish_reason=None):
    return encode_choices([{"index": 0, "delta": delta, "finish_reason": finish_reason}])


def encode_choices(choices):
    chunk = {"id": "c", "object": "chat.completion.chunk", "created": 1, "model": "scripted"}
    return f"data: {json.dumps(chunk | {'choices': choices})}\n\n"


def encode_event(kind, **fields):
    return f"event: {kind}\ndata: {json.dumps({'type': kind} | fields)}\n\n"
