// The client of the admin API. Its URLs are relative, so the console also works under a reverse proxy's path prefix.

// The credentials last until the tab is closed. Unlike a cookie, the browser never sends them by itself.
const CREDENTIALS = "corriere.credentials";

export function signIn(user, password) {
  const bytes = new TextEncoder().encode(`${user}:${password}`);
  sessionStorage.setItem(CREDENTIALS, btoa(String.fromCharCode(...bytes)));
}

export function signOut() {
  sessionStorage.removeItem(CREDENTIALS);
}

/** Joins names into a path, escaping each of them. */
export function path(...segments) {
  return segments.map(encodeURIComponent).join("/");
}

/** Sends a request and returns its JSON result. A failure throws an `Error` with the broker's reason and a `status`. */
export async function request(method, url, body) {
  const headers = { "Content-Type": "application/json" };
  const credentials = sessionStorage.getItem(CREDENTIALS);
  if (credentials) headers.Authorization = `Basic ${credentials}`;
  // `omit` stops the browser from showing its own password prompt.
  const options = { method, headers, body: JSON.stringify(body), credentials: "omit" };
  const response = await fetch(`api/v1/${url}`, options).catch(() => {
    throw new Error("Cannot reach the broker. The displayed values may be out of date.");
  });
  if (response.ok) return response.status === 204 ? null : response.json();
  const { error } = await response.json().catch(() => ({ error: `HTTP status ${response.status}` }));
  throw Object.assign(new Error(error), { status: response.status });
}

/** Sends a GET request. Query parameters that are null or undefined are omitted. */
export function get(url, query = {}) {
  const parameters = new URLSearchParams(Object.entries(query).filter(([, value]) => value != null));
  return request("GET", `${url}?${parameters}`);
}
