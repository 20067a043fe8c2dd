// The client of a console's API. Its URLs are relative to this file, so a console works under any
// path prefix.

const API = new URL("../../api/v1/", import.meta.url);
// The credentials last until the tab is closed. Unlike a cookie, the browser never sends them by
// itself.
const AUTHORIZATION = `corriere.authorization ${API.pathname}`;

/** `name` is what errors call the server. `credentials` is the option of `fetch`. */
export const server = { name: "server", credentials: "same-origin" };

/** Sends `authorization` as the header of that name from now on. */
export function signIn(authorization) {
  sessionStorage.setItem(AUTHORIZATION, authorization);
}

export const hasCredentials = () => sessionStorage.getItem(AUTHORIZATION) != null;

export function signOut() {
  sessionStorage.removeItem(AUTHORIZATION);
}

/** Joins names into a path, escaping each of them. */
export function path(...segments) {
  return segments.map(encodeURIComponent).join("/");
}

/**
 * Sends a request and returns its response. A failure throws an `Error` with the server's reason
 * and a `status`. The optional `signal` aborts the request.
 */
export async function exchange(method, url, body, signal) {
  // The second header shows that the request is not from another site, even if a proxy replaces
  // `Host`.
  const headers = { "Content-Type": "application/json", "X-Corriere-Console": "1" };
  const authorization = sessionStorage.getItem(AUTHORIZATION);
  if (authorization) headers.Authorization = authorization;
  const options = { method, headers, body: JSON.stringify(body), credentials: server.credentials, signal };
  const response = await fetch(API + url, options).catch(() => {
    throw new Error(`Cannot reach the ${server.name}. The displayed values may be out of date.`);
  });
  if (response.ok) return response;
  const details = await response.json().catch(() => ({}));
  throw Object.assign(new Error(details.error ?? `HTTP status ${response.status}`), { status: response.status, response });
}

/** Sends a request and returns its JSON result. */
export async function request(method, url, body, signal) {
  const response = await exchange(method, url, body, signal);
  return response.status === 204 ? null : response.json();
}

/** Appends the query parameters that are neither null nor undefined. */
export function withQuery(url, query) {
  return `${url}?${new URLSearchParams(Object.entries(query).filter(([, value]) => value != null))}`;
}

export function get(url, query = {}) {
  return request("GET", withQuery(url, query));
}
