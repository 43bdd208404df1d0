import type { TidegateError } from "./errors.js";

/** An application event or a control frame. Only events have an `id`. */
export interface StreamEvent {
  type: string;
  // biome-ignore lint/suspicious/noExplicitAny: arbitrary JSON, like MessageEvent.data
  data: any;
  /** Pass it as `lastEventId` to resume after this event. */
  cursor: string;
  /** The position in the channel, the event number in a session, or the cursor in a run. */
  id?: string | number;
  channel?: string;
  epoch?: string;
  prev?: string;
  tags?: Record<string, string>;
  version?: number;
  _meta?: Record<string, unknown>;
}

/** A URL, or a function that returns one for each request. */
export type Address = string | URL | (() => string | URL);

export type Status = "connecting" | "open" | "reconnecting" | "idle" | "closed";

/** How a run ended. Unless it finished, `code` and `error` give the reason. */
export interface Outcome {
  status: "finished" | "stopped" | "failed";
  code?: string;
  error?: string;
}

export interface Snapshot {
  state: unknown;
  /** The `id` of the last event that `state` includes. Events up to it are skipped. */
  position?: string | number;
}

export interface Options {
  /** Omit it for a session, a run, or a route that chooses the channels itself. */
  channels?: string | readonly string[];
  token?: string;
  /** Called when there is no token, and when it is expired, rejected or denied a channel. */
  getToken?: () => string | null | undefined | Promise<string | null | undefined>;
  /**
   * Renews the token that `getToken` returns, or the cookie. Called and awaited after a 401 or 403,
   * or when a channel is newly denied. Only an open stream or another failure allows the next call.
   */
  renewToken?: () => unknown;
  /** False also calls `getToken` for each reconnect. Default: true, but false in `follow`. */
  cacheToken?: boolean;
  lastEventId?: string;
  /** Start each new channel with its newest events. */
  tail?: number;
  from?: "beginning";
  tags?: Record<string, string>;
  headers?: Record<string, string>;
  credentials?: "omit" | "same-origin" | "include";
  /** Passed to `JSON.parse` for each envelope, for example to keep large integers. */
  reviver?: Parameters<typeof JSON.parse>[1];
  /** Reconnect after this long without data or a heartbeat. Default: 45,000. */
  stallTimeoutMs?: number;
  /**
   * Over HTTP/1.1, a stream polls if the browser is short of connections. True never polls, and
   * false makes a hidden tab poll even if it is not.
   */
  keepOpen?: boolean;
  /** Closes the stream when aborted. */
  signal?: AbortSignal;
  /** Reloads state after a resync. The result is delivered as a `channel_snapshot`. */
  load?: (resync: StreamEvent) => Snapshot | Promise<Snapshot>;
  /** Receives events, `state_resync_required` and `channel_snapshot`. A promise is awaited. */
  onEvent?: (event: StreamEvent) => unknown;
  /** Receives the other control frames, such as `stream_open` and `replay_complete`. */
  onControl?: (frame: StreamEvent) => void;
  onStatus?: (status: Status) => void;
  onError?: (error: TidegateError) => void;
}
