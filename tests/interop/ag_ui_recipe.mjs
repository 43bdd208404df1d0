// Runs the manual's page on a laptop and a phone: node ag_ui_recipe.mjs URL SCRIPT RETENTION_SECONDS
import { HttpAgent } from "@ag-ui/client";

const [origin, script, retention] = process.argv.slice(2);
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const listTexts = (messages) => messages.map(({ content }) => content);
const loadTexts = async () => listTexts(await (await fetch(`${origin}/threads/thread`)).json());

async function until(description, condition) {
  const deadline = Date.now() + 60_000;
  while (!(await condition())) {
    if (Date.now() > deadline) throw new Error(`timed out: ${description}`);
    await sleep(20);
  }
}

/** Runs the page on a network connection of its own. */
function openDevice() {
  let network = new AbortController();
  function deviceFetch(url, options = {}) {
    const signal = AbortSignal.any([network.signal, options.signal].filter(Boolean));
    return fetch(new URL(url, origin), { ...options, signal });
  }
  class DeviceAgent extends HttpAgent {
    constructor(options) {
      super({ fetch: deviceFetch, ...options });
    }
  }
  const code = `${script.replace(/^import .*/, "")}; return { view, ask };`;
  const page = new Function("HttpAgent", "fetch", "threadId", code);
  const { view, ask } = page(DeviceAgent, deviceFetch, "thread");
  return {
    ask,
    getTexts: () => listTexts(view.messages),
    untilShown: (text) => until(text, () => listTexts(view.messages).includes(text)),
    goOffline: () => network.abort(),
    goOnline() {
      network = new AbortController();
    },
  };
}

async function askAndRead(device, question) {
  await device.ask(question);
  await device.untilShown(`about ${question}`);
}

const laptop = openDevice();
const phone = openDevice();
await askAndRead(laptop, "one");
await phone.untilShown("about one");

// The laptop misses two exchanges, whose runs expire.
laptop.goOffline();
await askAndRead(phone, "two");
await askAndRead(phone, "three");
await sleep(1500 * retention);
laptop.goOnline();
await laptop.untilShown("about three");
await askAndRead(laptop, "four");
const shown = laptop.getTexts();

// The laptop receives half an answer, and asks again before it has caught up.
await phone.untilShown("about four");
const asking = phone.ask("hold");
await laptop.untilShown("about ");
laptop.goOffline();
await sleep(100);
await fetch(`${origin}/release`, { method: "POST" });
await asking;
laptop.goOnline();
await laptop.ask("five");

console.log(JSON.stringify({ shown, saved: await loadTexts() }));
process.exit();
