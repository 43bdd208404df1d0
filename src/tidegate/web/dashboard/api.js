// Requests to the server. URLs are relative, so the page also works under a proxy's path prefix.
const TOKEN_KEY = "tidegate.dashboard.token";
const TIMEOUT_MS = 35_000;

export const getToken = () => sessionStorage.getItem(TOKEN_KEY) ?? "";
export const setToken = (token) => sessionStorage.setItem(TOKEN_KEY, token);

/** A JSON reviver that keeps the digits of numbers that JavaScript would round or reformat. */
export function keepDigits(_key, value, context) {
  const changed = typeof value === "number" && context && context.source !== String(value);
  return changed ? JSON.rawJSON(context.source) : value;
}

/** Sends a GET, or a POST if there is a JSON string as `body`. */
export async function request(path, { body, reviver } = {}) {
  const headers = { "Content-Type": "application/json" };
  if (getToken()) headers.Authorization = `Bearer ${getToken()}`;
  const method = body ? "POST" : "GET";
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const response = await fetch(`v1/${path}`, { method, headers, body, signal });
  if (response.ok) return JSON.parse(await response.text(), reviver);
  const { error } = await response.json().catch(() => ({}));
  throw new Error(error ?? `The server returned HTTP ${response.status}.`);
}

export const pageQuery = (after) => new URLSearchParams({ limit: 50, ...(after && { after }) });
