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

/** A question that did not reach the server stays, so that the user can retry it. */
function hasUnsentQuestion(shown, saved) {
  const last = shown.at(-1);
  return last?.role === "user" && !saved.some(({ id }) => id === last.id);
}

/** The chat sends a message's approvals only when the user has responded to all of them. */
function hasUnsentApproval(shown, saved) {
  const listApprovals = (messages, wanted) =>
    (messages.at(-1)?.parts ?? []).filter(({ state }) => state === wanted).map((part) => part.approval.id);
  const awaited = listApprovals(saved, "approval-requested");
  return listApprovals(shown, "approval-responded").some((id) => awaited.includes(id));
}

/** Follow the chat at `url`. Returns a function that brings the chat up to date. */
export function follow(chat, url) {
  const isBusy = () => chat.status === "submitted" || chat.status === "streaming";
  let outdated = false;
  let refreshing = false;

  // A pending resumeStream() would reset the status of the user's own request. So `update` opens
  // the stream outside the chat, and passes it to resumeStream() as metadata.
  const { transport } = chat;
  const openStream = transport.reconnectToStream.bind(transport);
  transport.reconnectToStream = async (options) => options.metadata?.stream ?? openStream(options);

  async function load() {
    const response = await fetchWithTimeout(url, { cache: "no-store" });
    if (!response.ok) throw new Error(`Cannot load the chat: ${response.status}`);
    return response.json();
  }

  async function update(abortSignal) {
    const before = chat.messages;
    // A question is saved before its answer starts, so in this order the answer has its question.
    const stream = await openStream({ chatId: chat.id, abortSignal });
    const saved = await load();
    if (isBusy() || chat.messages !== before) {
      outdated = true;
      return;
    }
    if (chat.error && hasUnsentQuestion(before, saved)) return;
    if (!chat.error && !stream && hasUnsentApproval(before, saved)) return;
    chat.messages = saved;
    if (stream) await chat.resumeStream({ metadata: { stream } });
    else chat.clearError();
  }

  async function refresh() {
    outdated = true;
    if (refreshing) return;
    refreshing = true;
    while (outdated) {
      while (isBusy()) await sleep(100); // A newer answer stops the one that is streaming.
      outdated = false;
      const attempt = new AbortController();
      try {
        await update(attempt.signal).finally(() => attempt.abort());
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
