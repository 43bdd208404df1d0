// Follows each URL with the shipped client. A line of input prints what each viewer holds, and a
// number on that line first replaces that viewer.
import { createInterface } from "node:readline";
import { Decoder, follow } from "../../js/test/client.js";

const urls = process.argv.slice(2);
const held = [];

// Counts the differences, which the client reports as whole results.
let differences = 0;
const { feed } = Decoder.prototype;
Decoder.prototype.feed = function (chunk) {
  const events = feed.call(this, chunk);
  differences += events.filter(({ type }) => type === "query_diff").length;
  return events;
};

function open(n) {
  const own = (held[n] = { results: [], events: [], channels: null, errors: [] });
  return follow(urls[n], {
    headers: { Authorization: "Token secret" },
    load: urls[n].includes("/lots/") ? undefined : () => null,
    onData: (result) => own.results.push(result),
    onEvent: ({ type }) => own.events.push(type),
    onControl: ({ data }) => data.channels && (own.channels = Object.keys(data.channels)),
    onError: ({ code }) => own.errors.push(code),
  });
}

const viewers = urls.map((_, n) => open(n));
for await (const line of createInterface(process.stdin)) {
  if (line) {
    viewers[line].close();
    viewers[line] = open(Number(line));
  }
  console.log(JSON.stringify(held.map((own) => ({ ...own, differences }))));
}
process.exit();
