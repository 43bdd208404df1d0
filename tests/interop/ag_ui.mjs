// Runs HttpAgent against two nodes: node ag_ui.mjs FIRST_NODE SECOND_NODE
import { HttpAgent } from "@ag-ui/client";

const [first, second] = process.argv.slice(2);
const agent = new HttpAgent({
  url: `${first}/agent`,
  initialMessages: [{ id: "1", role: "user", content: "hi" }],
});

await agent
  .runAgent({ runId: "resume" }, { onTextMessageContentEvent: () => agent.abortRun() })
  .catch(() => {});
agent.url = `${second}/agent`;
await fetch(`${first}/release`);
await agent.runAgent({ runId: "resume" });
const messages = agent.messages.map((message) => message.content);

const errors = [];
for (const runId of ["fail", "abandon"]) {
  const subscriber = {
    async onTextMessageContentEvent() {
      if (runId === "abandon") await fetch(`${first}/agent/${agent.threadId}/${runId}/stop`);
    },
    onRunErrorEvent: ({ event }) => void errors.push(event.code),
  };
  await agent.runAgent({ runId }, subscriber).catch(() => {});
}
console.log(JSON.stringify({ messages, errors }));
