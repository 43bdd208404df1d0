import { TidegateError } from "./errors.js";

export interface ServerSentEvent {
  type: string;
  data: string;
  id: string;
}

/** An incremental WHATWG event stream parser for one response. */
export class Decoder {
  /** The server's reconnection time in milliseconds, once it has sent one. */
  retry: number | undefined;
  /** Receives the text of each comment line. */
  onComment: ((text: string) => void) | undefined;
  #utf8 = new TextDecoder();
  #line = "";
  #afterCr = false;
  #type = "";
  #data = "";
  #id: string;

  constructor(
    public lastEventId = "",
    readonly maxEventLength = 2 ** 26,
  ) {
    this.#id = lastEventId;
  }

  feed(chunk: Uint8Array): ServerSentEvent[] {
    const events: ServerSentEvent[] = [];
    const text = this.#utf8.decode(chunk, { stream: true });
    if (!text) return events;
    const parts = text.slice(this.#afterCr && text[0] === "\n" ? 1 : 0).split(/\r\n|\r|\n/);
    this.#afterCr = text.endsWith("\r");
    for (const [index, part] of parts.entries()) {
      if (index > 0) this.#finishLine(events);
      this.#line += part;
      if (this.#line.length + this.#data.length > this.maxEventLength) {
        const message = `An event exceeds ${this.maxEventLength} characters.`;
        throw new TidegateError("event_too_large", message, true);
      }
    }
    return events;
  }

  #finishLine(events: ServerSentEvent[]): void {
    const [line, field, value = ""] = /^([^:]*):? ?(.*)$/s.exec(this.#line) ?? [];
    this.#line = "";
    if (!line) {
      this.lastEventId = this.#id;
      if (this.#data) {
        events.push({ type: this.#type || "message", data: this.#data.slice(0, -1), id: this.#id });
      }
      this.#type = this.#data = "";
    } else if (field === "data") this.#data += `${value}\n`;
    else if (!field) this.onComment?.(value);
    else if (field === "event") this.#type = value;
    else if (field === "id" && !value.includes("\0")) this.#id = value;
    else if (field === "retry" && /^\d+$/.test(value)) this.retry = Number(value);
  }
}
