// Plays one scenario with HttpAgent on each URL: node ag_ui_agent.mjs PROMPT ACTION URL...
import { HttpAgent } from "@ag-ui/client";

const [prompt, action, ...urls] = process.argv.slice(2);
const post = (url) => fetch(url, { method: "POST" });

async function play(url) {
  const direct = url.includes("/direct/");
  const setGate = (state) => post(new URL(`/gate/${state}`, url));
  const threadId = crypto.randomUUID();
  const create = (initialMessages) => new HttpAgent({ url, threadId, initialMessages });
  let agent = create([{ id: "question", role: "user", content: prompt }]);
  let parameters = { runId: crypto.randomUUID() };

  async function run(atPause) {
    const seen = { toolCalls: [] };
    const subscriber = {
      onToolCallEndEvent: ({ toolCallName }) => void seen.toolCalls.push(toolCallName),
      onRunErrorEvent: ({ event }) => void (seen.error = event.message),
      onMessagesChanged({ messages }) {
        if (!messages.some((message) => message.content === "Hello wor")) return;
        atPause?.();
        atPause = undefined;
      },
    };
    await agent.runAgent(parameters, subscriber).catch((error) => (seen.thrown = error.message));
    return { ...seen, messages: agent.messages, state: agent.state };
  }

  if (prompt === "approval") {
    await run();
    const resume = agent.pendingInterrupts.map(({ id }) => {
      return { interruptId: id, status: "resolved", payload: { approved: true } };
    });
    parameters = { runId: crypto.randomUUID(), resume };
  }
  await setGate("closed");
  let result = await run(() => {
    if (action === "stop" && !direct) post(`${url}/${threadId}/${parameters.runId}/stop`);
    else if (action === "stop" || (action === "reload" && !direct)) agent.abortRun();
    else setGate("open");
  });
  if (direct) return result;
  if (action === "reload") {
    // The page persisted its messages a little before it closed.
    agent = create(agent.messages.map((message) => ({ ...message, content: message.content?.slice(0, 8) })));
    result = await run(() => setGate("open"));
  }
  // A stop must cancel the model, although its gate is still closed.
  while ((await (await fetch(new URL("/healthz", url))).json()).active);
  agent = create(agent.messages);
  return { ...result, threadId, replay: await run() };
}

const results = [];
for (const url of urls) results.push(await play(url));
console.log(JSON.stringify(results));
