// Live stores a channel such as "room:café" under a hash. All streams share the frames, which have
// that hash, so each stream's stream_open lists the names that the application gave.
import type { StreamEvent } from "./types.js";

/** Reads the names of a stream_open frame. A page that has asked for a hash keeps that hash. */
export function takeNames({ data }: StreamEvent, requested: string[] = []): Map<string, string> {
  const names = new Map(Object.entries<string>(data.names ?? {}));
  delete data.names;
  for (const name of requested) names.delete(name);
  for (const key of ["channels", "denied"]) {
    data[key] = Object.fromEntries(
      Object.entries(data[key] ?? {}).map(([stored, value]) => [
        names.get(stored) ?? stored,
        value,
      ]),
    );
  }
  return names;
}

export function restoreName(frame: StreamEvent, names: Map<string, string>): void {
  const name = names.get(frame.channel as string);
  if (!name) return;
  frame.channel = name;
  if (frame.id === undefined) frame.data.channel = name;
}
