// The script that Django's {% live %} tag includes. It keeps all blocks current on one stream.
import { findBlocks, updateBlocks } from "./blocks.js";
import { type Follower, follow } from "./follow.js";
import { backoff } from "./waits.js";

/** With the backoff, these take about four minutes. */
const MAX_RECHECKS = 20;

interface Fetched {
  /** Null if the page is gone or forbidden. */
  page: Document | null;
  /** Whether a proxy may have sent it during a deploy, or a server may have died while sending. */
  doubtful: boolean;
}

let follower: Follower | undefined;
let followed = "";
let refused = false;
let refusals = 0;
let rechecks = 0;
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

/** Unlike DOMParser, XHR suits Trusted Types. */
function fetchPage({ signal }: { signal: AbortSignal }): Promise<Fetched> {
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
      const isDirect = status === 200 && responseURL === address;
      const isPage = isDirect || (status === 200 && response && sharesBlocks(response));
      const hasBlocks = response && findBlocks(response).length > 0;
      const doubtful = status === 404 || (isDirect && !hasBlocks);
      resolve({ page: isPage ? response : null, doubtful });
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

function show({ page, doubtful }: Fetched): void {
  let emptied = false;
  if (page) {
    removeScript(page);
    emptied = updateBlocks(page);
    document.dispatchEvent(new Event("tidegate:refresh"));
  }
  const channels = page ? [...listSigned().keys()].sort().join() : "";
  if (!channels && !rechecks) document.dispatchEvent(new Event("tidegate:stop"));
  // Without Content-Length, a truncated page looks like one that has fewer blocks.
  rechecks = !channels && (doubtful || emptied) ? rechecks + 1 : 0;
  if (channels && channels === followed && !refused) {
    if (emptied) follower?.refresh();
    return;
  }
  follower?.close();
  clearTimeout(timer);
  if (channels) timer = setTimeout(start, refused ? backoff(refusals++) : 0);
  else if (rechecks && rechecks <= MAX_RECHECKS) timer = setTimeout(start, backoff(rechecks - 1));
}

function start(): void {
  follower?.close();
  clearTimeout(timer);
  followed = [...listSigned().keys()].sort().join();
  refused = false;
  // Hidden tabs would use up the browser's six connections per host.
  if (!(followed || rechecks) || document.hidden) return;
  follower = follow(buildStreamUrl, {
    load: fetchPage,
    onData: show,
    onStatus(status) {
      if (status === "open") refusals = 0;
    },
    onError(error) {
      if (error.status !== 403) console.warn(error);
      if (!error.fatal || !error.status) return;
      // After a 403, the page has new signatures. Other refusals can end with a deploy.
      refused = true;
      follower?.refresh();
    },
  });
}

removeScript(document);
document.addEventListener("visibilitychange", start);
start();
