const API = import.meta.env.VITE_API_URL; // without Vite, write your API's origin

export const getToken = () => localStorage.getItem("access");

async function requestTokens(retries = 4) {
  const response = await fetch(`${API}/api/token/refresh/`, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({ refresh: localStorage.getItem("refresh") }),
    signal: AbortSignal.timeout(30_000),
  }).catch(() => Response.error());
  if (retries > 0 && (response.type === "error" || response.status >= 500)) {
    await new Promise((resolve) => setTimeout(resolve, 5000));
    return requestTokens(retries - 1);
  }
  if (!response.ok) throw new Error(`HTTP ${response.status}`);
  const { access, refresh } = await response.json();
  localStorage.setItem("access", access);
  if (refresh) localStorage.setItem("refresh", refresh); // with ROTATE_REFRESH_TOKENS
}

let renewal;

export function renewToken() {
  // Requests that left with the old token can still be refused, so keep the outcome for 3 s.
  renewal ??= requestTokens().finally(() => setTimeout(() => (renewal = undefined), 3000));
  return renewal;
}
