export class TidegateError extends Error {
  override name = "TidegateError";

  constructor(
    /** The server's error code, or one of the client's, such as `network` or `chain_broken`. */
    readonly code: string,
    message: string,
    /** Whether the error closes the stream. */
    readonly fatal = false,
    /** The HTTP status, if a response caused the error. */
    readonly status?: number,
  ) {
    super(message);
  }
}

/** The stream is open without a channel. Nothing else shows that, so it is never dropped silently. */
export class ChannelDenied extends TidegateError {}

export function wrapError(cause: unknown, code: string, fatal = false): TidegateError {
  if (cause instanceof TidegateError) return cause;
  return Object.assign(new TidegateError(code, String(cause), fatal), { cause });
}
