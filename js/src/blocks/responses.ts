// Tells what a response to a refresh means for the page.
import { dom } from "../dom.js";
import { type Block, findBlocks } from "../merge/blocks.js";
import type { PageResponse } from "./fetching.js";

export interface Fetched {
  /** Null if the page is gone or forbidden. */
  page: Document | null;
  /** Whether a proxy may have sent it during a deploy, or a server may have died while sending. */
  doubtful?: boolean;
  /** How long the server worked on it, or NaN. */
  serverMs?: number;
  isCached?: boolean;
}

/**
 * Classifies the response to a request for `address`, and throws if that should be retried.
 * `shown` are the document's blocks, and `expectsBlocks` tells whether a GET has sent any of them.
 */
export function classifyResponse(
  { status, url, page, serverMs, isCached }: PageResponse,
  address: string,
  shown: Block[],
  expectsBlocks: boolean,
): Fetched {
  if (!status || status >= 500 || status === 408 || status === 429) {
    throw new Error(`Cannot refresh the page: ${status || "network error"}.`);
  }
  const blocks = status === 200 && page ? findBlocks(page) : [];
  const isDirect = status === 200 && url === address;
  const sharesBlocks = blocks.some(
    ({ tag, signature }) => signature && shown.some((block) => block.tag === tag),
  );
  // A redirect may lead to the login, or to a maintenance page.
  const leadsElsewhere = url !== address && !sharesBlocks;
  const lacksBlocks = status === 404 || leadsElsewhere || (isDirect && !blocks.length);
  return {
    page: isDirect || sharesBlocks ? page : null,
    doubtful: expectsBlocks && lacksBlocks,
    serverMs,
    isCached,
  };
}

/** Whether a search's URL has sent a whole page. Some views send only the rows for it. */
export function isWholePage({ page }: Fetched, shown: Block[]): boolean {
  const tags = (page ? findBlocks(page) : []).map(({ tag }) => tag);
  return tags.length > 0 && (!!dom(page)?.doctype || shown.every(({ tag }) => tags.includes(tag)));
}
