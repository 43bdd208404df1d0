const printed = new Set<string>();

/** `message` must be one of a few fixed texts. `details` are printed behind it. */
export function warnOnce(message: string, ...details: unknown[]): void {
  if (!printed.has(message)) console.warn(`Tidegate: ${message}`, ...details);
  printed.add(message);
}
