// The script that Django's {% live %} tag includes. It keeps all blocks current on one stream.
import { findBlocks, updateBlocks } from "./blocks.js";
import { type Follower, follow } from "./follow.js";
import { backoff } from "./waits.js";

let follower: Follower | undefined;
let followed = "";
let refused = false;
let refusals = 0;
let timer: ReturnType<typeof setTimeout> | undefined;

function listSigned(): Map<string, string> {
  const blocks = findBlocks(document).filter(({ signature }) => signature);
  return new Map(blocks.map(({ channel = "", signature }) => [channel, `${channel}.${signature}`]));
}

function buildStreamUrl(): URL {
  const url = new URL(".", import.meta.url);
  for (const signed of listSigned().values()) url.searchParams.append("signed", signed);
  return url;
}

/** Resolves to null if the page is gone or forbidden. Unlike DOMParser, XHR suits Trusted Types. */
function fetchPage({ signal }: { signal: AbortSignal }): Promise<Document | null> {
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    const address = location.href.split("#")[0] as string;
    request.open("GET", address);
    request.responseType = "document";
    request.setRequestHeader("Accept", "text/html");
    request.setRequestHeader("Cache-Control", "no-cache");
    request.setRequestHeader("Tidegate-Refresh", "1");
    request.onloadend = () => {
      const { status, response, responseURL } = request;
      if (!status || status >= 500 || status === 408 || status === 429) {
        return reject(new Error(`Cannot refresh the page: ${status || "network error"}.`));
      }
      const page = status === 200 ? response : null;
      const isLogin = page && responseURL !== address && !sharesBlocks(page);
      resolve(isLogin ? null : page);
    };
    signal.addEventListener("abort", () => request.abort());
    request.send();
  });
}

function sharesBlocks(page: Document): boolean {
  const tags = new Set(findBlocks(document).map(({ tag }) => tag));
  return findBlocks(page).some(({ tag, signature }) => signature && tags.has(tag));
}

/** The script would otherwise count in selectors such as :last-child. */
function removeScript(page: Document): void {
  for (const script of page.querySelectorAll("script[data-tidegate]")) script.remove();
}

function show(page: Document | null): void {
  if (page) {
    removeScript(page);
    updateBlocks(page);
    document.dispatchEvent(new Event("tidegate:refresh"));
  }
  const channels = page ? [...listSigned().keys()].sort().join() : "";
  if (channels === followed && !refused) return;
  follower?.close();
  clearTimeout(timer);
  if (channels) timer = setTimeout(start, refused ? backoff(refusals++) : 0);
  else document.dispatchEvent(new Event("tidegate:stop"));
}

function start(): void {
  follower?.close();
  clearTimeout(timer);
  followed = [...listSigned().keys()].sort().join();
  refused = false;
  // Hidden tabs would use up the browser's six connections per host.
  if (!followed || document.hidden) return;
  follower = follow(buildStreamUrl, {
    load: fetchPage,
    onData: show,
    onStatus(status) {
      if (status === "open") refusals = 0;
    },
    onError(error) {
      if (error.status !== 403) return console.warn(error);
      // The signatures have expired, or the session has changed. The page has new ones.
      refused = true;
      follower?.refresh();
    },
  });
}

removeScript(document);
document.addEventListener("visibilitychange", start);
start();
