import { dom } from "../dom.js";
import { askForBurstHeartbeats, readAhead } from "./bursts.js";
import { RESYNC } from "./chain.js";
import { Decoder, type ServerSentEvent } from "./decoder.js";
import { TidegateError, wrapError } from "./errors.js";
import { FULL_CLIENT } from "./features.js";
import { blameNavigation, noteResponse, watchLeaving } from "./leaving.js";
import { describeLogin } from "./login.js";
import { restoreName, takeNames } from "./names.js";
import { fetchStream, RedirectGuard } from "./redirects.js";
import type { ResultText } from "./results.js";
import type { EarlyRetry } from "./retries.js";
import { choosePollDelay, claimSlot, isSlotFree } from "./slots.js";
import type { QuerySync } from "./sync.js";
import type { Address, Options, Outcome, Status, StreamEvent } from "./types.js";
import { backoff, sleep, withTimeout } from "./waits.js";

/** Not public. */
export interface ConnectionOptions extends Options {
  /** Called when a request opens, unless it has the previous login and channels, and no gap. */
  onRestart?: (sameChannels: boolean) => void;
  /**
   * Called before that, with each large audience's size, and the application's names. Both are by
   * stored channel. The request updates the sizes.
   */
  onAudiences?: (sizes: Map<string, number>, names: Map<string, string>) => void;
  /** Whether to ask for polls if a proxy holds the stream back. */
  avoidsBuffering?: boolean;
  /** Asks for the differences between a query's results, and applies them. */
  results?: ResultText;
  /** Lets `sync()` replace the current request. */
  sync?: QuerySync;
  /** Lets a follower end a backoff, and reopen after a refusal. */
  earlyRetry?: EarlyRetry;
  /** Lets a follower see that the stream is redirected. */
  guard?: RedirectGuard;
  /** Whether `renewToken` has supplied `token`, so that the first denials need no renewal. */
  isRenewed?: boolean;
  /** Replaces `fetchStream`. */
  send?: typeof fetchStream;
}

const MAX_RETRY_MS = 3_600_000;
/** With the backoff, these take about five minutes. */
export const MAX_PROXY_RETRIES = 20;
/** How long the application has to renew a rejected token. */
const RENEWAL_MS = 60_000;
/** With the jitter and the request itself, rejected tokens are retried within 5 s. */
const MAX_RENEWAL_DELAY_MS = 3000;
/** How long a stream that is denied a channel is held, so that a quick renewal causes no error. */
const HOLD_MS = 3000;
/** The timeout of that renewal. It blocks nothing after the hold, and may wait for the user. */
const LOGIN_DIALOG_MS = 86_400_000;
/** Runs and sessions do not always mark the end of a replay, so a poll reads for this long. */
const CATCH_UP_MS = 3000;
/** The pause between the polls of a stream that has no slot. */
const REST_MS = 1000;
/** A stream that delivers no whole frame in this time is taken to be buffered by a proxy. */
const BUFFERED_MS = 10_000;
/** How long to ask for polls before a stream is tried again. */
const POLLS_MS = 30_000;
const MAX_POLLS_MS = 300_000;
const LINE_FEED = 10;
/** A stream that carries the results of a query has this channel. */
export const QUERY_CHANNEL = "tidegate-idle:query";
/** A cookie can change with every response, so polls report a new login at most this often. */
const LOGIN_CHANGE_MS = 60_000;
/** Runs use the raw format, and are recognized by their ids: a record number and a cursor. */
const RUN_ID = /^\d+_1.{5}\..{24}$/;
const RUN_END = "end";
/** Matches what error pages have and tokens rarely do. */
const ERROR_PAGE = /[^!-~]|[<{"]/;

/** Reads frames over successive HTTP requests, each resuming at the cursor. */
export class Connection {
  status: Status = "connecting";
  cursor = "";
  channels: string[] | undefined;
  outcome: Outcome | undefined;
  /** How many more pages of a proxy are retried. None until the URL is known to be a stream. */
  proxyRetries = 0;
  #address: Address;
  #url: URL;
  #options: ConnectionOptions;
  #guard: RedirectGuard;
  #token: string | undefined;
  /** Whether the current request's token was not fetched for it, so a newer one may exist. */
  #cached = false;
  /** Set while consecutive requests are unauthorized: their number, duration and latest time. */
  #rejected: { count: number; ms: number; at: number } | undefined;
  /** The call of `renewToken` for this series of refusals. An open stream or an outage clears it. */
  #renewal: Promise<unknown> | undefined;
  /** Set until the application's `renewToken` ends, even if the client no longer waits for it. */
  #isRenewing = false;
  /** How many renewals have been followed by an outage since a stream last opened. */
  #lostRenewals = 0;
  /** The channels that the latest stream went on without. They cause no further renewal. */
  #denied: string[] = [];
  /** The login of the current request, if it is known. */
  #login: string | undefined;
  /** The login and channels of the latest request that opened. A refusal clears it. */
  #identity: string | undefined;
  /** The channels of that request. */
  #names = "";
  /** Whether the current request has delivered what it missed, so that a poll could end. */
  #caughtUp = false;
  /** Aborted to release the slot. */
  #slot: AbortController | undefined;
  /** Set between two polls. The status stays "open". */
  #resting = false;
  /** Whether the server ends the latest request by itself, as under WSGI. */
  #polled = false;
  /** Set once a WSGI server has pushed. There, a stream costs a worker more than a poll. */
  #isWsgi = false;
  /** Until then, requests ask the server to end the response after its replay. */
  #pollUntil = 0;
  /** How many streams seemed buffered. At first, the server may only have been slow. */
  #buffered = 0;
  /** Widened after a 406, which Django REST Framework sends for a type that it does not know. */
  #accept = "text/event-stream";
  /** When a poll last reported a new login. */
  #loginChangedAt = -Infinity;
  /** Set while the page is frozen, as in the back/forward cache. */
  #frozen = false;
  /** Aborted on close, to remove the page's listeners. */
  #closing = new AbortController();
  #started = false;
  /** Set from a failed request until the next one. Only `earlyRetry` shortens that delay. */
  #hasFailed = false;
  #attempt = 0;
  #retryMs = 3000;
  /** Replaces #retryMs for the next delay only. */
  #retryOnceMs: number | undefined;
  /** Aborted to end the current request or delay. */
  #interrupt = new AbortController();

  constructor(url: Address, options: ConnectionOptions) {
    this.#address = url;
    this.#url = buildUrl(url, options);
    this.#options = options;
    this.#guard = options.guard ?? new RedirectGuard();
    if (!FULL_CLIENT) return; // blocks use none of the remaining options
    this.#token = options.token;
    this.cursor = options.lastEventId ?? "";
    const inUrl = this.#url.searchParams.getAll("channel");
    const given = checkChannels(options.channels ?? [], this.#url);
    if (options.channels || inUrl.length) this.setChannels([...inUrl, ...given]);
    if (options.sync) {
      options.sync.reconnect = () => {
        if (this.#hasFailed) return;
        this.#resting = false;
        this.#interrupt.abort();
      };
    }
  }

  setChannels(channels: string | readonly string[]): void {
    if (!FULL_CLIENT) return;
    this.channels = checkChannels(channels, this.#url);
    this.#resting = false;
    this.#interrupt.abort();
    if (this.status === "open") this.#setStatus("connecting");
  }

  close(): void {
    this.#closing.abort();
    this.#interrupt.abort();
    if (FULL_CLIENT) this.#options.earlyRetry?.endWait();
    this.#setStatus("closed");
  }

  /** Ends when the connection is closed. Throws fatal errors and reports the others. */
  async *frames(): AsyncGenerator<StreamEvent> {
    this.#watchPage();
    while (this.status !== "closed") {
      this.#interrupt = new AbortController();
      const { signal } = this.#interrupt;
      this.#hasFailed = false;
      if (FULL_CLIENT && this.channels?.length === 0) {
        if (this.#started) this.cursor = "";
        this.#setStatus("idle");
        await sleep(MAX_RETRY_MS, signal);
        continue;
      }
      if (this.#frozen || this.#resting) {
        const restMs = this.#polled ? Math.min(this.#retryMs, MAX_RETRY_MS) : REST_MS;
        let delay = choosePollDelay(restMs, this.#options.keepOpen);
        if (FULL_CLIENT) delay = Math.min(delay, this.#options.sync?.maxPollDelay ?? delay);
        await sleep(this.#frozen ? MAX_RETRY_MS : delay, signal);
        this.#resting = false;
        continue;
      }
      try {
        yield* this.#read(signal);
      } catch (cause) {
        if (signal.aborted) continue;
        const error = wrapError(cause, "network");
        this.#hasFailed = true;
        if (FULL_CLIENT) this.#options.sync?.finish(false);
        if (FULL_CLIENT && error.fatal && this.#options.earlyRetry && isRefusal(error)) {
          await this.#options.earlyRetry.awaitReopening(() => {
            this.#setStatus("closed");
            this.#options.onError?.(error);
          });
          if (this.#closing.signal.aborted) return;
          this.#discardToken();
          this.status = "reconnecting"; // #setStatus never leaves "closed"
          this.#options.onStatus?.(this.status);
          continue;
        }
        if (error.fatal) {
          this.#closing.abort();
          throw error;
        }
        if (FULL_CLIENT && error.status !== 401 && error.status !== 403) this.#forgetRefusals();
        if (error.code !== "network" || !blameNavigation(cause)) this.#options.onError?.(error);
      }
      if (signal.aborted || this.#resting) continue;
      this.#setStatus("reconnecting");
      const delay = Math.min(this.#retryOnceMs ?? this.#retryMs, MAX_RETRY_MS);
      if (FULL_CLIENT && this.#hasFailed) {
        // Between rejected tokens, #retryOnceMs is the client's own pace, and not a Retry-After.
        const minMs = this.#retryOnceMs && !this.#rejected ? delay : 0;
        this.#options.earlyRetry?.startWait(() => this.#interrupt.abort(), minMs);
      }
      this.#retryOnceMs = undefined;
      await sleep(delay + backoff(this.#attempt++), signal);
      if (FULL_CLIENT) this.#options.earlyRetry?.endWait();
    }
  }

  #watchPage(): void {
    if (!globalThis.document) return;
    const { signal } = this.#closing;
    const setFrozen = (frozen: boolean) => () => {
      if (this.#frozen === frozen) return;
      this.#frozen = frozen;
      this.#resting = false;
      this.#interrupt.abort();
      if (this.status === "open") this.#setStatus("reconnecting");
    };
    const onVisibility = () => {
      if (this.#caughtUp) this.#holdOrRest();
      else if ((this.#resting || this.#frozen) && !dom(document).hidden) {
        this.#resting = this.#frozen = false;
        this.#interrupt.abort();
      }
    };
    watchLeaving(signal);
    globalThis.addEventListener?.("pagehide", setFrozen(true), { signal });
    globalThis.addEventListener?.("pageshow", setFrozen(false), { signal });
    dom(document).addEventListener("freeze", setFrozen(true), { signal });
    dom(document).addEventListener("resume", setFrozen(false), { signal });
    dom(document).addEventListener("visibilitychange", onVisibility, { signal });
  }

  /** Keeps the current request open if it gets a slot, and otherwise ends it as a poll. */
  async #holdOrRest(): Promise<void> {
    this.#slot?.abort();
    this.#slot = new AbortController();
    const { signal } = this.#slot;
    if ((await claimSlot(this.#url, this.#options.keepOpen, signal)) || signal.aborted) return;
    // Ending each stream at once would never leave a query the time to run.
    const isQuery = this.#names.includes(QUERY_CHANNEL);
    if (isQuery && !this.#isWsgi) this.#pollUntil = Date.now() + POLLS_MS;
    this.#resting = true;
    this.#interrupt.abort();
  }

  async *#read(signal: AbortSignal): AsyncGenerator<StreamEvent> {
    const request = new AbortController();
    let timer: ReturnType<typeof setTimeout> | undefined;
    const asksForPoll = Date.now() < this.#pollUntil;
    const bufferTimer = setTimeout(() => {
      if (asksForPoll || !this.#options.avoidsBuffering) return;
      console.warn(`Tidegate polls: ${this.#url.pathname} is slow, or a proxy buffers it.`);
      this.#pollUntil = Date.now() + Math.min(POLLS_MS * 2 ** this.#buffered++, MAX_POLLS_MS);
      this.#interrupt.abort();
    }, BUFFERED_MS);
    // Also called on abort, because a slow consumer delays the `finally` block.
    const release = () => {
      request.abort();
      clearTimeout(timer);
      clearTimeout(bufferTimer);
      this.#caughtUp = false;
      this.#slot?.abort();
    };
    const finishCatchUp = () => {
      if (this.#caughtUp || this.#polled || request.signal.aborted) return;
      this.#caughtUp = true;
      this.#holdOrRest();
    };
    signal.addEventListener("abort", release);
    // Only these waits are timed, so a slow consumer is not mistaken for a stall.
    const watch = <T>(work: Promise<T>) => withTimeout(work, signal, this.#options.stallTimeoutMs);
    const query = this.#url.searchParams;
    const replays = this.cursor || (FULL_CLIENT && (query.get("tail") || query.get("from")));
    /** How many channels have yet to send replay_complete. Unknown before stream_open. */
    let replaying = Number.NaN;
    this.#polled = false;
    try {
      const response = await watch(this.#request(request.signal));
      if (response.status === 204 || !response.body) return this.close();
      this.cursor ||= response.headers.get("Last-Event-ID") ?? "";
      if (!this.#options.avoidsBuffering) timer = setTimeout(finishCatchUp, CATCH_UP_MS);
      // Sessions send this header instead of a stream_open frame.
      if (FULL_CLIENT && response.headers.has("Tidegate-Epoch")) this.#opened();
      const reader = readAhead(response.body).getReader();
      const decoder = new Decoder(this.cursor);
      const audiences = new Map<string, number>();
      /** The application's names of the channels that are stored under a hash. */
      let names = new Map<string, string>();
      decoder.onComment = (text) => {
        if (text === "push") this.#isWsgi = true;
        const [, size, channel] = /^audience (\d{1,9}) (.+)/.exec(text) ?? [];
        if (channel) audiences.set(channel, Number(size));
      };
      for (;;) {
        const { done, value } = await watch(reader.read());
        if (done) {
          if (this.#polled && !signal.aborted) this.#resting = true;
          return;
        }
        // A proxy also passes on a full buffer, but that ends within a frame.
        if (value.at(-1) === LINE_FEED) {
          clearTimeout(bufferTimer);
          timer ??= setTimeout(finishCatchUp, CATCH_UP_MS);
        }
        const messages = decoder.feed(value);
        this.#retryMs = decoder.retry ?? this.#retryMs;
        for (const message of messages) {
          if (signal.aborted) return;
          const frame = parseFrame(message, this.#options);
          if (
            FULL_CLIENT &&
            frame.id === undefined &&
            this.#options.results?.accept(frame, message.data, this.#options.reviver) === false
          ) {
            // The cursor does not name a result yet, so the next request gets a whole one.
            this.#retryOnceMs = 0;
            return;
          }
          if (FULL_CLIENT && frame.id === undefined && this.#options.sync?.consume(frame)) continue;
          const { type, data } = frame;
          if (FULL_CLIENT) restoreName(frame, names);
          if (FULL_CLIENT && type === "stream_open") {
            names = takeNames(frame, this.channels);
            const denied = Object.keys(data.denied ?? {}).filter(
              (name) => data.denied[name] === "access_denied",
            );
            if (denied.length && this.#cached && this.#discardToken()) return;
            if (this.#options.isRenewed && !this.#started) this.#denied = denied;
            // Without its cookie, a stream that has a public channel opens, but loses the others.
            if (denied.some((name) => !this.#denied.includes(name)) && this.#mayRenew()) {
              this.#renewal = Promise.race([
                this.#renewAndReconnect(),
                sleep(HOLD_MS, this.#closing.signal),
              ]);
              await this.#renewal;
              if (signal.aborted) return;
            }
            this.#denied = denied;
          }
          if (type === "stream_error") {
            if (FULL_CLIENT && data.errorKind === "token_expired" && this.#discardToken()) return;
            throw new TidegateError(data.errorKind, data.error, data.errorKind === "revoked");
          }
          if (FULL_CLIENT && type === RESYNC && data.reason === "replay_budget_exceeded") {
            // Nothing is lost: the next request continues the replay.
            this.#retryOnceMs = 0;
            return;
          }
          if (FULL_CLIENT && frame.id === RUN_END)
            this.outcome = { status: type.slice("run_".length), ...data };
          const isControl = frame.id === undefined;
          const starts = isControl && type === "stream_open" ? data.channels : undefined;
          if (starts) {
            this.#polled = data.poll === true;
            this.#options.onAudiences?.(audiences, names);
          }
          this.#opened(starts);
          yield frame;
          this.cursor = frame.cursor;
          if (starts) replaying = replays ? Object.keys(starts).length : 0;
          if (isControl && type === "replay_complete") replaying--;
          if (replaying === 0) finishCatchUp();
          const isSessionOver = type === "session_closed" && !frame.channel;
          if (FULL_CLIENT && (this.outcome || isSessionOver)) return this.close();
        }
        // A stream that is slow to join sends a lone id, in case it ends before stream_open.
        if (FULL_CLIENT && Number.isNaN(replaying) && !messages.length && !signal.aborted) {
          this.cursor = decoder.lastEventId;
        }
      }
    } finally {
      release();
    }
  }

  async #request(signal: AbortSignal): Promise<Response> {
    const { getToken, cacheToken, credentials, send = fetchStream } = this.#options;
    if (FULL_CLIENT && this.#renewal) await this.#renewal;
    if (FULL_CLIENT) this.#cached = this.#token != null;
    const token = FULL_CLIENT ? `${this.#token ?? (await getToken?.()) ?? ""}`.trim() : "";
    signal.throwIfAborted();
    // It is still sent if possible, because an application's own tokens can have any form.
    const suspect = FULL_CLIENT && getToken && ERROR_PAGE.test(token);
    if (FULL_CLIENT)
      this.#token = !token || suspect || (getToken && cacheToken === false) ? undefined : token;
    if (FULL_CLIENT && /[^\t -\xff]/.test(token)) throw createTokenError(!getToken);
    const headers = new Headers(this.#options.headers);
    headers.set("Accept", this.#accept);
    askForBurstHeartbeats(headers);
    if (FULL_CLIENT && token) headers.set("Authorization", `Bearer ${token}`);
    if (this.cursor) headers.set("Last-Event-ID", this.cursor);
    if (typeof this.#address === "function") this.#url = buildUrl(this.#address, this.#options);
    const url = new URL(this.#url);
    const query = url.searchParams;
    if (FULL_CLIENT) {
      query.delete("channel");
      for (const name of this.channels ?? []) query.append("channel", name);
    }
    // A stream without a slot ends after its replay, and the server can set the pace only of polls.
    const lacksSlot = this.#isWsgi && !(await isSlotFree(url, this.#options.keepOpen));
    if (lacksSlot || Date.now() < this.#pollUntil) query.set("tidegate_poll", "1");

    if (FULL_CLIENT && this.#options.results) {
      // Not in the URL, whose parameters the application's route may validate or sign.
      headers.append("Accept", "application/vnd.tidegate.diff");
      if (this.cursor) headers.set("Last-Event-ID", this.#options.results.extend(this.cursor));
      this.#options.sync?.addHeader(headers);
    }

    const response = await send(
      url,
      { headers, credentials, signal, cache: "no-store" },
      this.#guard,
    );
    noteResponse();
    const { status } = response;
    this.#login = describeLogin(token, this.#options, response);
    // While the stream is refused, the page may load the data of another login.
    if (status === 401 || status === 403) this.#identity = undefined;
    const contentType = response.headers.get("Content-Type") ?? "";
    if (status === 204) return response;
    if (status === 200 && /^text\/event-stream\s*(;|$)/i.test(contentType)) return response;
    // During a deploy, a proxy can send a maintenance page, or a 404 because it has no backend.
    // Tidegate's own 404 is JSON, and a redirect usually leads to a login page.
    const isPage = status === 200 || (status === 404 && /^text\//i.test(contentType));
    const temporary = isPage && !response.redirected && this.proxyRetries-- > 0;
    if (status === 200) {
      const problem = response.redirected
        ? "was redirected, probably to a login page"
        : `returned "${contentType}", not an event stream`;
      const message = `${this.#url.pathname} ${problem}.`;
      throw new TidegateError("invalid_stream", message, !temporary, status);
    }
    const body = await response.json().catch(() => null);
    signal.throwIfAborted();
    this.#retryOnceMs = parseRetryAfter(response.headers.get("Retry-After") ?? "");
    if (FULL_CLIENT && status === 406 && !this.#accept.includes("*")) {
      this.#accept += ", */*;q=0.1";
      return this.#request(signal);
    }
    let retry = temporary || status >= 500 || status === 408 || status === 429;
    if (FULL_CLIENT && suspect && !retry) throw createTokenError(false);
    if (
      FULL_CLIENT &&
      status === 403 &&
      this.#cached &&
      body?.code !== "revoked" &&
      this.#discardToken()
    ) {
      return this.#request(signal);
    }
    if (FULL_CLIENT && isRefusal({ status, code: body?.code }) && this.#mayRenew()) {
      this.#renewal = this.#callRenewToken(this.#options.stallTimeoutMs);
      this.#discardToken();
      return this.#request(signal);
    }
    const unauthorized = status === 401 || (status === 403 && !token);
    if (FULL_CLIENT && unauthorized) retry = this.#awaitRenewal();
    const message = body?.error ?? `${this.#url.pathname} returned HTTP ${status}.`;
    throw new TidegateError(body?.code ?? "http_error", message, !retry, status);
  }

  /** `renewToken` is called once per series of refusals. */
  #mayRenew(): boolean {
    return FULL_CLIENT && !!this.#options.renewToken && !this.#renewal;
  }

  /** Called after any other failure, because a renewed token can expire during an outage. */
  #forgetRefusals(): void {
    if (!FULL_CLIENT) return;
    this.#rejected = undefined;
    // The failure may be the timeout of the renewal itself, which may be waiting for the user.
    if (this.#isRenewing) return;
    // A new token resets the backoff. If refusals and failures alternate, it must still grow.
    if (this.#renewal) this.#attempt += this.#lostRenewals++;
    this.#renewal = undefined;
    // A proxy may break every stream after a minute. That alone is no outage.
    if (this.status !== "open") this.#denied = [];
  }

  /** Never rejects, because the application may get a token in another way. */
  async #callRenewToken(ms?: number): Promise<void> {
    if (!FULL_CLIENT) return;
    const { signal } = this.#closing;
    const renew = async () => {
      this.#isRenewing = true;
      try {
        await this.#options.renewToken?.();
      } finally {
        this.#isRenewing = false;
      }
    };
    try {
      await withTimeout(renew(), signal, ms);
    } catch (cause) {
      if (signal.aborted) return;
      queueMicrotask(() => this.#options.onError?.(wrapError(cause, "token_failed")));
    }
  }

  /** Asks for the denied channels again when `renewToken` ends, even if the stream has gone on. */
  async #renewAndReconnect(): Promise<void> {
    if (!FULL_CLIENT) return;
    this.#identity = undefined;
    const renewal = this.#callRenewToken(LOGIN_DIALOG_MS);
    await renewal;
    // The stream that follows a renewal must not cause another, whichever channels it is denied.
    this.#renewal = renewal;
    this.#discardToken();
    if (this.#hasFailed) return;
    this.#resting = false;
    this.#interrupt.abort();
  }

  /** Returns whether the next request can get a new token. */
  #discardToken(): boolean {
    if (!FULL_CLIENT || !this.#options.getToken) return false;
    this.#token = undefined;
    this.#retryOnceMs = this.#attempt = 0;
    return true;
  }

  /** Schedules a request with a new token. Returns false once that has failed for too long. */
  #awaitRenewal(): boolean {
    if (!FULL_CLIENT) return false;
    const now = Date.now();
    const { count, ms, at } = this.#rejected ?? { count: 0, ms: 0, at: now };
    // A long step means that the device slept, so the application could not renew the token.
    this.#rejected = { count: count + 1, ms: ms + Math.min(now - at, RENEWAL_MS / 6), at: now };
    if (this.#rejected.ms >= RENEWAL_MS || !this.#discardToken()) return false;
    this.#retryOnceMs = Math.min(500 * count, MAX_RENEWAL_DELAY_MS);
    return true;
  }

  /** `starts` are the channels of a stream_open frame, which sessions and runs do not send. */
  #opened(starts?: Record<string, { recovered?: boolean }>): void {
    if (starts || this.status !== "open") {
      const names = Object.keys(starts ?? {}).sort();
      const identity = this.#login && names.length ? `${this.#login} ${names}` : undefined;
      const recovered = names.every((name) => starts?.[name]?.recovered);
      const changed = !identity || identity !== this.#identity;
      // Consecutive polls are like one stream, which notices a new login only when it reconnects.
      const continues = this.#polled && recovered && this.status === "open";
      const recent = Date.now() - this.#loginChangedAt < LOGIN_CHANGE_MS;
      const sameChannels = `${names}` === this.#names;
      if (!(continues && recent && sameChannels)) {
        if (changed || !recovered) this.#options.onRestart?.(sameChannels);
        if (changed && continues) this.#loginChangedAt = Date.now();
        this.#identity = identity;
      }
      this.#names = `${names}`;
    }
    this.proxyRetries = MAX_PROXY_RETRIES;
    this.#attempt = 0;
    if (FULL_CLIENT) {
      this.#started = true;
      this.#rejected = undefined;
      this.#renewal = undefined;
      this.#lostRenewals = 0;
      this.#options.earlyRetry?.forgetRefusal();
    }
    this.#setStatus("open");
  }

  #setStatus(status: Status): void {
    if (this.status === status || this.status === "closed") return;
    this.status = status;
    this.#options.onStatus?.(status);
  }
}

/** Returns the names sorted and without duplicates. An application's own route takes any text. */
export function checkChannels(channels: string | readonly string[], url: URL): string[] {
  const names = typeof channels === "string" ? [channels] : [...channels];
  const isGateway = url.pathname.endsWith("/v1/stream");
  const pattern = isGateway ? /^(?!\.\.?$)[\w.~:@+=|-]{1,200}$/ : /./s;
  const invalid = names.find((name) => !pattern.test(name));
  if (invalid !== undefined) {
    throw new TypeError(`Invalid channel "${invalid}". Use 1 to 200 of A-Z a-z 0-9 ._~:@-+=|`);
  }
  return [...new Set(names)].sort();
}

function buildUrl(base: Address, { channels, tail, from, tags = {} }: Options): URL {
  const url = new URL(typeof base === "function" ? base() : base, globalThis.location?.href);
  const query = url.searchParams;
  if (FULL_CLIENT) {
    if (tail) query.set("tail", String(tail));
    if (from) query.set("from", from);
    for (const [key, value] of Object.entries(tags)) query.append("tags", `${key}:${value}`);
    // With the epoch in a session's ids, the server detects a cursor from before its restart.
    if (!channels && !query.has("channel")) query.set("ids", "epoch");
  }
  return url;
}

/** Returns whether another token could help. A revocation is final. */
export function isRefusal({ status, code }: Pick<TidegateError, "status" | "code">): boolean {
  return (status === 401 || status === 403) && code !== "revoked";
}

function createTokenError(fatal: boolean): TidegateError {
  const message = "The token is malformed. Check that it is not an error page or a JSON response.";
  return new TidegateError("token_failed", message, fatal);
}

function parseFrame(message: ServerSentEvent, { reviver }: Options): StreamEvent {
  const { id, type } = message;
  // A control frame has no id of its own, so it carries that of the previous event.
  if (FULL_CLIENT && RUN_ID.test(id) && type !== "stream_error") return { ...message, cursor: id };
  try {
    const frame = JSON.parse(message.data, reviver);
    if (FULL_CLIENT && id === RUN_END && type.startsWith("run_"))
      return { id, type, data: frame, cursor: id };
    if (frame.v && frame.type) {
      if (frame.id === undefined) frame.channel = frame.data.channel;
      return { ...frame, cursor: id };
    }
  } catch {
    // Reported below.
  }
  const advice = FULL_CLIENT ? " Use Decoder for raw streams." : "";
  const text = `Event "${type}" is not a Tidegate envelope.${advice}`;
  throw new TidegateError("invalid_stream", text, true);
}

function parseRetryAfter(value: string): number | undefined {
  const ms = /^\d+$/.test(value) ? Number(value) * 1000 : Date.parse(value) - Date.now();
  return Number.isNaN(ms) ? undefined : Math.max(ms, 0);
}
