// Two tabs follow one thread through a deploy: node ag_ui_tabs.mjs URL FOLDER GUNICORN_PID
import { existsSync } from "node:fs";
import { isDeepStrictEqual } from "node:util";
import { HttpAgent } from "@ag-ui/client";

const [origin, folder, server] = process.argv.slice(2);
const url = `${origin}/agent`;
const threadId = "thread";
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const load = async () => (await fetch(`${origin}/api/chat/${threadId}`)).json();
const errors = [];

// As in docs/guides/adapters.md.
class FollowingAgent extends HttpAgent {
  connect(input) {
    const options = { url: `${this.url}/connect`, headers: this.headers, fetch: this.fetch };
    return new HttpAgent(options).run(input);
  }
}

async function openTab() {
  const view = new FollowingAgent({ url, threadId, initialMessages: await load() });
  (async () => {
    while (!view.isClosed) {
      await view.connectAgent().catch((error) => {
        // The old worker refuses followers, and closes its idle connections.
        if (!/503|fetch failed/.test(error.message)) errors.push(error.message);
      });
      await sleep(100);
    }
  })();
  return view;
}

function run(view, messages, parameters) {
  const agent = new HttpAgent({ url, threadId, initialMessages: [...view.messages, ...messages] });
  return agent.runAgent(parameters).catch((error) => errors.push(error.message));
}

const ask = (view, content) => run(view, [{ id: content, role: "user", content }], { runId: content });

async function until(description, condition) {
  const deadline = Date.now() + 90_000;
  while (!(await condition())) {
    if (Date.now() > deadline) {
      const state = { errors, saved: await load(), tabs: tabs.map((tab) => tab.messages) };
      throw new Error(`${description}: ${JSON.stringify(state)}`);
    }
    await sleep(20);
  }
}

const untilShown = (text) =>
  until(text, () => tabs.every((tab) => tab.messages.at(-1)?.content === text));

const tabs = [await openTab(), await openTab()];
await ask(tabs[0], "one");
await untilShown("You said: one");

let asking = ask(tabs[1], "hold agent-stop");
await untilShown("Before");
tabs[0].isClosed = true; // a reload
await tabs[0].detachActiveRun();
tabs[0] = await openTab();
await untilShown("Before");
await fetch(`${url}/${threadId}/hold agent-stop/stop`, { method: "POST" });
await asking;

await ask(tabs[0], "delete agent.txt");
await until("interrupt", () => tabs.every((tab) => tab.pendingInterrupts.length));
const resume = tabs[0].pendingInterrupts.map(({ id }) => {
  return { interruptId: id, status: "resolved", payload: { approved: true } };
});
await Promise.all(tabs.map((tab) => run(tab, [], { resume })));
await untilShown("The tool says: deleted agent.txt");

asking = ask(tabs[1], "hold agent-deploy");
await untilShown("Before");
process.kill(Number(server), "SIGHUP");
await until("deploy", () => existsSync(`${folder}/agent-deploy`)); // The test creates it.
await asking;
await untilShown("Before and after");
await ask(tabs[0], "two");
await untilShown("You said: two");

const plain = (messages) => JSON.parse(JSON.stringify(messages));
await until("the same messages", async () => {
  const saved = await load();
  return tabs.every((tab) => isDeepStrictEqual(plain(tab.messages), saved));
});
console.log(JSON.stringify({ errors, contents: (await load()).map(({ content }) => content) }));
process.exit();
