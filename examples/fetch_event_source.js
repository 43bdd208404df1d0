// Resumes without skipping an event. See "Other SSE clients" in docs/reference/gateway.md.
// You provide `url`, such as "/v1/stream?channel=user:7", `getToken` and `show`.
import { fetchEventSource } from "@microsoft/fetch-event-source";

class Refused extends Error {}
const stop = new AbortController();
let cursor = "";
await fetchEventSource(url, {
  signal: stop.signal,
  async fetch(input, init) {
    const authorization = `Bearer ${await getToken()}`;
    return fetch(input, { ...init, headers: { ...init.headers, authorization, "last-event-id": cursor } });
  },
  async onopen({ status }) {
    if (status === 204) stop.abort();
    else if (status === 429 || status >= 500) throw new Error(`HTTP ${status}`);
    else if (status !== 200) throw new Refused(`HTTP ${status}`);
  },
  onmessage({ id, event, data }) {
    if (id) cursor = id;
    if (event === "state_resync_required") location.reload();
    else if (event === "session_closed") stop.abort();
    else if (event === "order.shipped") show(JSON.parse(data).data);
  },
  onclose() {
    throw new Error("The stream ended."); // Otherwise the library does not reconnect.
  },
  onerror(error) {
    if (error instanceof Refused) throw error; // Any other error is retried.
  },
});
