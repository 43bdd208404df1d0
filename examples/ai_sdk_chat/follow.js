// Keeps a Chat in step with the server, whichever tab asks. See docs/guides/ai-sdk.md.

const SILENCE_MS = 45_000; // The server sends something at least every 15 s.
const RETRY_MS = 2000;

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Like fetch, but fails with a TimeoutError if the connection is silent for too long. */
export async function fetchWithTimeout(url, options = {}) {
  const silence = new AbortController();
  let timer;
  function restartTimer() {
    clearTimeout(timer);
    const error = new DOMException("The connection is silent.", "TimeoutError");
    timer = setTimeout(() => silence.abort(error), SILENCE_MS);
  }
  restartTimer();
  const signal = AbortSignal.any([silence.signal, options.signal].filter(Boolean));
  const response = await fetch(url, { ...options, signal });
  if (response.status !== 200) return response;
  const watcher = new TransformStream({
    transform(bytes, output) {
      restartTimer();
      output.enqueue(bytes);
    },
    flush: () => clearTimeout(timer),
  });
  return new Response(response.body.pipeThrough(watcher), response);
}

/** Whether loading the chat again can cure an error, unlike that of a failed answer. */
export function isTemporary(error) {
  if (error instanceof TypeError || error.name === "TimeoutError") return true;
  return /reconnect|retry later|already_answered/.test(error.message);
}

/** Follow the chat at `url`. Returns a function that brings the chat up to date. */
export function follow(chat, url) {
  const isBusy = () => chat.status === "submitted" || chat.status === "streaming";
  let outdated = false;
  let refreshing = false;

  // Returns false if the page has something newer than the saved messages.
  async function load() {
    const before = chat.messages;
    const response = await fetchWithTimeout(url, { cache: "no-store" });
    if (!response.ok) throw new Error(`Cannot load the chat: ${response.status}`);
    const saved = await response.json();
    if (isBusy() || chat.messages !== before) {
      outdated = true;
      return false;
    }
    // Keep a question that did not reach the server, so that the user can retry it.
    const last = before.at(-1);
    const isUnsent = last?.role === "user" && !saved.some(({ id }) => id === last.id);
    if (chat.error && isUnsent) return false;
    chat.messages = saved;
    return true;
  }

  async function refresh() {
    outdated = true;
    if (refreshing) return;
    refreshing = true;
    while (outdated) {
      while (isBusy()) await sleep(100); // A newer answer stops the one that is streaming.
      outdated = false;
      try {
        if (!(await load())) continue;
        await chat.resumeStream();
        if (!chat.error) await load(); // The answer may have ended before the resume.
      } catch {
        outdated = true;
        await sleep(RETRY_MS);
      }
    }
    refreshing = false;
  }

  let source;
  let timer;
  function reconnectIn(ms) {
    clearTimeout(timer);
    timer = setTimeout(connect, ms);
  }
  function connect() {
    source?.close();
    source = new EventSource(`${url}/follow`);
    source.onmessage = refresh;
    source.onopen = refresh; // The latest answer may have expired while this tab was offline.
    source.onerror = () => reconnectIn(RETRY_MS * (0.5 + Math.random()));
    for (const type of ["open", "ping"]) {
      source.addEventListener(type, () => reconnectIn(SILENCE_MS));
    }
    reconnectIn(SILENCE_MS);
  }
  connect();
  return refresh;
}
