import { useCallback, useEffect, useRef, useState } from "react";
import { ChannelDenied, type TidegateError } from "./client/errors.js";
import { type Follower, type FollowOptions, follow } from "./client/follow.js";
import { connect } from "./client/stream.js";
import type { Options, Outcome, Status } from "./client/types.js";

export interface Followed<T> {
  /** The result of the latest load or query; undefined until the first one finishes. */
  data: T | undefined;
  /**
   * The latest error. A successful load clears it, and reconnecting clears one of the connection.
   * An error that has closed the stream stays until `sync` or `refresh` has reopened it.
   */
  error: TidegateError | undefined;
  status: Status;
  refresh(): void;
  /** See `Follower.sync`. It also resolves to false without a stream, or once that is replaced. */
  sync(): Promise<boolean>;
}

export interface UseFollowOptions<T> extends FollowOptions<T> {
  /** Keeps `data` until a new `url`, `channels` or `tags` has its own, as for paging. */
  keepPreviousData?: boolean;
}

interface FollowState<T> extends Partial<Pick<Followed<T>, "data" | "error" | "status">> {
  /** Identifies the stream that the state belongs to. */
  key: string;
  /** Identifies its credentials. Empty without a stream. */
  login: string;
  /** The latest failure of a load, a query or `onData`, which a reconnect does not repair. */
  dataError?: TidegateError;
}

const DATA_ERRORS = ["load_failed", "handler_failed"];

/** Returns the state of a new stream. It never shows the data of other credentials. */
function startState<T>(
  old: FollowState<T>,
  key: string,
  login: string,
  keepPreviousData = false,
): FollowState<T> {
  return { key, login, data: keepPreviousData && old.login === login ? old.data : undefined };
}

/**
 * Calls `follow` while the component is mounted. Callbacks need not be memoized.
 *
 * A new `url`, `channels`, `tags`, `token` or `headers` opens a new stream and discards the data.
 * A null `url` opens none. A change in `dependencies` loads at once on the same stream.
 */
export function useFollow<T>(
  url: string | URL | null,
  options: UseFollowOptions<T>,
  dependencies: readonly unknown[] = [],
): Followed<T> {
  const { channels, tags, token, headers } = options;
  const key = JSON.stringify([url, channels, tags, token, headers]);
  const login = url === null ? "" : JSON.stringify([token, headers]);
  const [state, setState] = useState<FollowState<T>>({ key, login });
  const latest = useRef({ url, options });
  const follower = useRef<Follower | undefined>(undefined);
  /** The login of the stream that has called `renewToken`, until another login replaces it. */
  const renewedLogin = useRef<string | undefined>(undefined);
  const refresh = useCallback(() => follower.current?.refresh(), []);
  const sync = useCallback(async () => follower.current?.sync() ?? false, []);

  useEffect(() => {
    latest.current = { url, options };
  });
  // Before the next effect, so that it does nothing on mount.
  useEffect(refresh, dependencies);
  useEffect(() => {
    const { url, options } = latest.current;
    setState((old) => startState(old, key, login, options.keepPreviousData));
    if (url === null) return;
    const current = () => latest.current.options;
    // `renewToken` may set the `token` that replaces the stream. A channel can still be denied then.
    const isRenewed = (renewedLogin.current ?? login) !== login;
    if (isRenewed) renewedLogin.current = undefined;
    function renewToken(): unknown {
      renewedLogin.current = login;
      return current().renewToken?.();
    }
    const opened = follow<T>(url, {
      ...options,
      ...{ isRenewed }, // not public, so FollowOptions lacks it
      getToken: options.getToken && (() => current().getToken?.() ?? ""),
      renewToken: options.renewToken && renewToken,
      load: options.load && ((context) => current().load?.(context) as T | Promise<T>),
      onEvent: (event) => current().onEvent?.(event),
      onControl: (frame) => current().onControl?.(frame),
      onData(data) {
        setState((old) => {
          const error = old.error?.fatal ? old.error : undefined;
          return { ...old, data, error, dataError: undefined };
        });
        return current().onData?.(data);
      },
      onStatus(status) {
        setState((old) => {
          return { ...old, status, error: status === "open" ? old.dataError : old.error };
        });
        current().onStatus?.(status);
      },
      onError(error) {
        setState((old) => {
          if (old.error?.fatal && !error.fatal) return old;
          const dataError = DATA_ERRORS.includes(error.code) ? error : old.dataError;
          return { ...old, error, dataError };
        });
        // The next load clears `error`, although the channel is still missing.
        if (error instanceof ChannelDenied && !current().onError) console.error(error);
        current().onError?.(error);
      },
    });
    follower.current = opened;
    return () => {
      follower.current = undefined;
      opened.close();
    };
  }, [key]);

  const { data, error, status } =
    state.key === key ? state : startState(state, key, login, options.keepPreviousData);
  return { data, error, status: status ?? (url === null ? "idle" : "connecting"), refresh, sync };
}

export interface RunState {
  /** The data of all `message` events so far. */
  text: string;
  /** Undefined until the run ends. */
  outcome: Outcome | undefined;
  /** The latest error of the connection. Reconnecting clears it. */
  error: TidegateError | undefined;
  status: Status;
}

/**
 * Reads a run from its start while the component is mounted. Callbacks need not be memoized.
 *
 * A new `url`, `token` or `headers` discards the state and reads again. A null `url` reads nothing.
 */
export function useRun(url: string | URL | null, options: Options = {}): RunState {
  const key = JSON.stringify([url, options.token, options.headers]);
  const [state, setState] = useState<Partial<RunState> & { key: string }>({ key });
  const latest = useRef({ url, options });

  useEffect(() => {
    latest.current = { url, options };
  });
  useEffect(() => {
    const { url, options } = latest.current;
    setState({ key });
    if (url === null) return;
    const current = () => latest.current.options;
    let text = "";
    const stream = connect(url, {
      ...options,
      getToken: options.getToken && (() => current().getToken?.() ?? ""),
      renewToken: options.renewToken && (() => current().renewToken?.()),
      onEvent(event) {
        if (event.type === "message") text += event.data;
        setState((old) => ({ ...old, text, outcome: stream.outcome }));
        return current().onEvent?.(event);
      },
      onStatus(status) {
        setState((old) => ({ ...old, status, error: status === "open" ? undefined : old.error }));
        current().onStatus?.(status);
      },
      onError(error) {
        setState((old) => ({ ...old, error }));
        current().onError?.(error);
      },
    });
    return stream.close;
  }, [key]);

  const { text = "", outcome, error, status } = state.key === key ? state : ({} as typeof state);
  return { text, outcome, error, status: status ?? (url === null ? "idle" : "connecting") };
}
