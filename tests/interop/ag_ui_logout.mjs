// Runs the manual's page against a failing server: node ag_ui_logout.mjs SCRIPT STATUS...
import { HttpAgent } from "@ag-ui/client";

const [script, ...statuses] = process.argv.slice(2);
let requests = 0;

async function respond() {
  const status = statuses[requests];
  requests += 1;
  if (status === undefined) process.exit();
  return new Response(null, { status: Number(status) });
}

process.on("exit", () => console.log(JSON.stringify({ requests })));
const page = new Function("HttpAgent", "fetch", "threadId", "setTimeout", script.replace(/^import .*/, ""));
page(HttpAgent, respond, "thread", setImmediate);
