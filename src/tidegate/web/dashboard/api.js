// Requests to the server. URLs are relative, so the page also works under a proxy's path prefix.
const TOKEN_KEY = "tidegate.dashboard.token";
const TIMEOUT_MS = 35_000;

export const getToken = () => sessionStorage.getItem(TOKEN_KEY) ?? "";
export const setToken = (token) => sessionStorage.setItem(TOKEN_KEY, token);

/** Sends a GET, or a POST if there is a JSON string as `body`. */
export async function request(path, body) {
  const headers = { "Content-Type": "application/json" };
  if (getToken()) headers.Authorization = `Bearer ${getToken()}`;
  const method = body ? "POST" : "GET";
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const response = await fetch(`v1/${path}`, { method, headers, body, signal });
  if (response.ok) return response.json();
  const { error } = await response.json().catch(() => ({}));
  throw new Error(error ?? `The server returned HTTP ${response.status}.`);
}

export const pageQuery = (after) => new URLSearchParams({ limit: 50, ...(after && { after }) });
