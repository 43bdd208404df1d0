// Plays a run and its replays for each thread: node ag_ui_replay.mjs URL MESSAGES THREAD...
import { HttpAgent } from "@ag-ui/client";

const [url, count, ...threads] = process.argv.slice(2);
const history = Array.from({ length: Number(count) }, (_, number) => ({
  id: `earlier-${number}`,
  role: number % 2 ? "user" : "assistant",
  content: "tide ".repeat(200),
}));

class FollowingAgent extends HttpAgent {
  connect(input) {
    return new HttpAgent({ url: `${this.url}/connect`, fetch: this.fetch }).run(input);
  }
}

// Returns what one tab has received, and its messages after the run's last event.
async function openTab(threadId, initialMessages, method) {
  const seen = { bytes: 0, toolEvents: 0 };
  const agent = new FollowingAgent({ url, threadId, initialMessages, fetch: fetchAndCount });
  const ended = Promise.withResolvers();

  async function fetchAndCount(...request) {
    const response = await fetch(...request);
    const counter = new TransformStream({
      transform(bytes, output) {
        seen.bytes += bytes.length;
        output.enqueue(bytes);
      },
    });
    return new Response(response.body.pipeThrough(counter), response);
  }

  function onEvent({ event, messages }) {
    if (event.type.startsWith("TOOL_CALL_")) seen.toolEvents += 1;
    if (["RUN_FINISHED", "RUN_ERROR"].includes(event.type)) ended.resolve(messages);
  }

  const reading = agent[method]({ runId: "run" }, { onEvent }).catch(ended.reject);
  const messages = await ended.promise;
  if (method === "runAgent") await reading;
  return { ...seen, messages };
}

const results = {};
for (const thread of threads) {
  const live = await openTab(thread, history, "runAgent");
  const replays = await Promise.all([
    openTab(thread, history, "runAgent"),
    openTab(thread, live.messages, "runAgent"),
    openTab(thread, [], "connectAgent"),
    openTab(thread, live.messages, "connectAgent"),
  ]);
  const [repeated, reloaded, newFollower, oldFollower] = replays;
  results[thread] = { live, replays: { repeated, reloaded, newFollower, oldFollower } };
}
process.stdout.write(`${JSON.stringify(results)}\n`, () => process.exit());
