// The channels that a page may follow. Only a refresh renews their signatures, because the view
// authorizes them.
import type { Block } from "../merge/blocks.js";
import { getRefreshUrl } from "./searches.js";

/** Maps channels to their signatures. */
export function mapSignatures(blocks: Block[]): Map<string, string> {
  const signed = new Map<string, string>();
  for (const { channel, signature } of blocks) {
    if (signature) signed.set(channel as string, signature);
  }
  return signed;
}

export class Signatures {
  /** Routes that have denied access. A swap, an outage or `Refresher.#checkAccess` retries them. */
  readonly deniedRoutes = new Set<string>();
  /** From the stream's headers; zero if absent. */
  lifetimeMs = 0;
  #listBlocks: () => Block[];
  /** Those of the latest response, with the address and the time of its request. */
  #latest?: { signatures: Map<string, string>; address: string; at: number };
  /** Resumes a stream request that waits for new signatures. */
  #onRenewed?: () => void;

  constructor(listBlocks: () => Block[]) {
    this.#listBlocks = listBlocks;
  }

  /** Omits a channel that only a POST or a partial had: nothing renews its signature. */
  listSigned(): [channel: string, signature: string][] {
    const own = mapSignatures(this.#listBlocks());
    const newest = this.#latest?.address === getRefreshUrl() ? this.#latest.signatures : own;
    return [...newest].filter(([channel]) => own.has(channel) && !this.deniedRoutes.has(channel));
  }

  /** Equal for the same channels, and empty without any. */
  describeChannels(): string {
    const channels = this.listSigned().map(([channel]) => channel);
    return `${channels.sort()}`;
  }

  /** Whether the page still shows a block whose route has denied access. */
  hasDeniedBlock(): boolean {
    return [...mapSignatures(this.#listBlocks()).keys()].some((route) =>
      this.deniedRoutes.has(route),
    );
  }

  renew(signatures: Map<string, string>, address: string, at: number): void {
    this.#latest = { signatures, address, at };
    this.#onRenewed?.();
  }

  areExpiring(): boolean {
    if (!this.#latest || !this.lifetimeMs) return false;
    // A signature's time is rounded down to the second.
    return Date.now() - this.#latest.at > 0.9 * this.lifetimeMs - 1000;
  }

  waitForRenewal(): Promise<void> {
    return new Promise((resolve) => {
      this.#onRenewed = resolve;
    });
  }
}
