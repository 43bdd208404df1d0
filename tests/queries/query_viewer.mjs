// Follows a query with the client at a path. Prints a line for each value, with the frames that
// brought it. With "lossy", the first difference never reaches the client.
import { pathToFileURL } from "node:url";

const [client, url, mode] = process.argv.slice(2);
const { Decoder, follow } = await import(pathToFileURL(client));

let frames = [];
let drops = mode === "lossy";
const { feed } = Decoder.prototype;
Decoder.prototype.feed = function (chunk) {
  return feed.call(this, chunk).filter(({ type, data }) => {
    if (type === "query_diff" && drops) {
      drops = false;
      console.log(JSON.stringify({ value: "dropped", frames: [] }));
      return false;
    }
    if (type.startsWith("query_")) frames.push([type, Buffer.byteLength(data)]);
    return true;
  });
};

if (mode === "polls") {
  const { fetch } = globalThis;
  globalThis.fetch = async (address, options) => {
    const response = await fetch(`${address}&tidegate_poll=1`, options);
    return new Response((await response.text()).replace(/^retry: \d+/, "retry: 20"), response);
  };
}

follow(url, {
  onData(value) {
    console.log(JSON.stringify({ value, frames }));
    frames = [];
  },
  onError: ({ code }) => console.log(JSON.stringify({ value: code, frames: [] })),
});
process.stdin.on("end", () => process.exit()).resume();
