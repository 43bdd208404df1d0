import { useEffect, useRef, useState } from "react";
import { connect, type Options, type Status, type Stream } from "tidegate";

type Handlers = Required<Pick<Options, "onEvent">> & Pick<Options, "getToken">;

/** Subscribes while the component is mounted. Changing `channels` keeps the cursor. */
export function useChannels(url: string, channels: string[], handlers: Handlers) {
  const [stream, setStream] = useState<Stream>();
  const [status, setStatus] = useState<Status>("connecting");
  const [error, setError] = useState<Error>();
  const latest = useRef(handlers);
  useEffect(() => {
    latest.current = handlers;
  });

  useEffect(() => {
    const opened = connect(url, {
      channels: [],
      getToken: () => latest.current.getToken?.() ?? "",
      onEvent: (event) => latest.current.onEvent(event),
      onError: setError,
      onStatus(next) {
        setStatus(next);
        if (next === "open") setError(undefined);
      },
    });
    setStream(opened);
    return () => opened.close();
  }, [url]);

  const names = JSON.stringify(channels);
  useEffect(() => stream?.setChannels(JSON.parse(names)), [stream, names]);

  return { status, error };
}
