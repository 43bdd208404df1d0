import { useCallback, useEffect, useRef, useState } from "react";
import type { TidegateError } from "./errors.js";
import { type Follower, type FollowOptions, follow } from "./follow.js";
import { connect } from "./stream.js";
import type { Options, Outcome, Status } from "./types.js";

export interface Followed<T> {
  /** The result of the latest load or query; undefined until the first one finishes. */
  data: T | undefined;
  /** The latest error. A successful load clears it, unless it closed the stream. */
  error: TidegateError | undefined;
  status: Status;
  refresh(): void;
}

/**
 * Calls `follow` while the component is mounted. Callbacks need not be memoized.
 *
 * A new `url`, `channels`, `tags`, `token` or `headers` opens a new stream and discards the data.
 * A null `url` opens none. A change in `dependencies` loads at once on the same stream.
 */
export function useFollow<T>(
  url: string | URL | null,
  options: FollowOptions<T>,
  dependencies: readonly unknown[] = [],
): Followed<T> {
  const { channels, tags, token, headers } = options;
  const key = JSON.stringify([url, channels, tags, token, headers]);
  const [state, setState] = useState<Partial<Followed<T>> & { key: string }>({ key });
  const latest = useRef({ url, options });
  const follower = useRef<Follower | undefined>(undefined);
  const refresh = useCallback(() => follower.current?.refresh(), []);

  useEffect(() => {
    latest.current = { url, options };
  });
  // Before the next effect, so that it does nothing on mount.
  useEffect(refresh, dependencies);
  useEffect(() => {
    const { url, options } = latest.current;
    setState({ key });
    if (url === null) return;
    const current = () => latest.current.options;
    const opened = follow<T>(url, {
      ...options,
      getToken: options.getToken && (() => current().getToken?.() ?? ""),
      load: options.load && ((context) => current().load?.(context) as T | Promise<T>),
      onEvent: (event) => current().onEvent?.(event),
      onControl: (frame) => current().onControl?.(frame),
      onData(data) {
        setState((old) => ({ ...old, data, error: old.error?.fatal ? old.error : undefined }));
        return current().onData?.(data);
      },
      onStatus(status) {
        setState((old) => ({ ...old, status }));
        current().onStatus?.(status);
      },
      onError(error) {
        setState((old) => (old.error?.fatal ? old : { ...old, error }));
        current().onError?.(error);
      },
    });
    follower.current = opened;
    return () => {
      follower.current = undefined;
      opened.close();
    };
  }, [key]);

  const { data, error, status } = state.key === key ? state : ({} as typeof state);
  return { data, error, status: status ?? (url === null ? "idle" : "connecting"), refresh };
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
