// Since WebKit's `fetch` has byte streams, it holds back a chunk that arrives while nothing reads, or
// that closely follows another chunk (WebKit's bug 322545). Any later byte releases it, if something
// reads by then. So the client keeps reading while its consumer is busy, and asks the server for a
// heartbeat after each burst. Neither is enough alone.

/** Beyond this, the end of a burst can wait for the next event or the next ordinary heartbeat. */
const MAX_AHEAD_BYTES = 2 ** 22;

function holdsChunks(): boolean {
  // A worker has no vendor, and an app can replace the user agent. Chromium's has AppleWebKit/537.
  const { vendor, userAgent } = globalThis.navigator ?? {};
  const isWebKit = /Apple( Computer|WebKit\/6)/.test(`${vendor} ${userAgent}`);
  // jsdom claims Apple as its vendor, and the tests that run in it often replace `fetch`.
  const isSimulated = /jsdom/.test(userAgent);
  return isWebKit && !isSimulated && "ReadableByteStreamController" in globalThis;
}

/** A header of our own would need a CORS preflight, and routes compare Accept and check the URL. */
export function askForBurstHeartbeats(headers: Headers): void {
  if (holdsChunks()) headers.append("Content-Language", "x-heartbeat");
}

export function readAhead(body: ReadableStream<Uint8Array>): ReadableStream<Uint8Array> {
  if (!holdsChunks()) return body;
  const queue = new ByteLengthQueuingStrategy({ highWaterMark: MAX_AHEAD_BYTES });
  return body.pipeThrough(new TransformStream<Uint8Array, Uint8Array>({}, {}, queue));
}
