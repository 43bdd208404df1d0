// The script that Django's {% live %} tag includes. It fetches the page and updates its blocks.
import { findBlocks, updateBlocks } from "./blocks.js";
import { type Fetched, startRefresher } from "./refresher.js";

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

function apply(page: Document): boolean {
  removeScript(page);
  const emptied = updateBlocks(page);
  document.dispatchEvent(new Event("tidegate:refresh"));
  return emptied;
}

removeScript(document);
startRefresher({ listBlocks: () => findBlocks(document), fetchPage, apply });
