// Follows a query with the client at a path. Each line of input is a number of concurrent calls of
// sync(). Prints "called", and then their results with what the follower has received.
import { createInterface } from "node:readline";
import { pathToFileURL } from "node:url";

const [client, url] = process.argv.slice(2);
const { follow } = await import(pathToFileURL(client));

const seen = { value: null, events: [], errors: [], statuses: [] };
const print = (value) => console.log(JSON.stringify(value));
const follower = follow(url, {
  onData(value) {
    if (seen.value === null) print("ready");
    seen.value = value;
  },
  onEvent: ({ data }) => seen.events.push(data),
  onError: ({ code }) => seen.errors.push(code),
  onStatus: (status) => seen.statuses.push(status),
});

for await (const line of createInterface(process.stdin)) {
  const calls = Array.from({ length: Number(line) }, () => follower.sync());
  print("called");
  Promise.all(calls).then((results) => print({ results, ...seen }));
}
process.exit();
