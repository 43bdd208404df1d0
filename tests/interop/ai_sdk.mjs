// Drives the class behind useChat: node ai_sdk.mjs SCENARIO FIRST_NODE SECOND_NODE [FIRST_PID]
import { AbstractChat, DefaultChatTransport } from "ai";

const [scenario, first, second, pid] = process.argv.slice(2);
const connection = new AbortController();
const id = crypto.randomUUID();
let resumed = false;

const chat = new (class extends AbstractChat {})({
  id,
  state: {
    status: "ready",
    messages: [],
    snapshot: structuredClone,
    pushMessage(message) {
      this.messages.push(message);
    },
    replaceMessage(index, message) {
      this.messages[index] = message;
    },
  },
  transport: new DefaultChatTransport({
    async fetch(path, init) {
      if (init.method === "POST")
        return fetch(first + path, { ...init, signal: connection.signal });
      const response = await fetch(second + path, init);
      resumed = true;
      return response;
    },
  }),
});

const answers = () =>
  chat.messages.slice(1).map(({ parts }) => parts.map((part) => part.text).join(""));
async function until(condition) {
  while (!condition()) await new Promise((resolve) => setTimeout(resolve, 5));
}

const sending = chat.sendMessage({ text: scenario });
await until(() => answers()[0] || chat.error);
connection.abort(new TypeError("network error"));
await sending;

const resuming = chat.resumeStream();
await until(() => resumed);
if (scenario === "long") await fetch(`${first}/release`);
if (scenario === "stop")
  await fetch(`${second}/api/chat/${id}/stop?message_id=${chat.lastMessage.id}`, {
    method: "POST",
  });
if (scenario === "kill") process.kill(Number(pid), "SIGKILL");
await resuming;
const afterwards = (await fetch(`${second}/api/chat/${id}/stream`)).status;
console.log(
  JSON.stringify({
    answers: answers(),
    status: chat.status,
    error: chat.error?.message,
    afterwards,
  }),
);
