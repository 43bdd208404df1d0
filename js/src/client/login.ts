import { FULL_CLIENT } from "./features.js";

/** These differ between the tokens of one login. */
const RENEWED_CLAIMS = ["exp", "iat", "nbf", "jti"];

/** Returns the unverified claims if the token is a JWT. */
export function readClaims(token: string | null): Record<string, unknown> | undefined {
  try {
    const claims = token?.split(".")[1] ?? "";
    return JSON.parse(atob(claims.replaceAll("-", "+").replaceAll("_", "/")));
  } catch {
    return undefined;
  }
}

/** Returns a string that changes with the login, or undefined if only the cookies would tell. */
export function describeLogin(
  token: string,
  { headers, credentials }: Pick<RequestInit, "headers" | "credentials">,
  response: Response,
): string | undefined {
  // Scripts cannot read a session cookie, so the server sends a hash of it.
  const cookies = response.headers.get("Tidegate-Login");
  if (!token && !cookies && globalThis.location && credentials !== "omit") return undefined;
  if (!FULL_CLIENT) return JSON.stringify([cookies]); // blocks send no token or header
  const claims = readClaims(token);
  const lasting = Object.entries(claims ?? {}).filter(([name]) => !RENEWED_CLAIMS.includes(name));
  return JSON.stringify([claims?.sub ? lasting : token, headers, cookies]);
}
