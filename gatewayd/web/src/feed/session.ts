// The credentials with which the page has signed in. They last as long as the tab.

export interface Session {
  /** The user's name, or an empty string for a token. */
  user: string;
  authorization: string;
}

const KEY = "mareedb-session";

export function currentSession(): Session | null {
  return JSON.parse(sessionStorage.getItem(KEY) ?? "null");
}

export function storeSession(session: Session | null): void {
  if (session) sessionStorage.setItem(KEY, JSON.stringify(session));
  else sessionStorage.removeItem(KEY);
}

/** Creates the session for a name and a password, or for a token without a name. */
export function sessionOf(user: string, secret: string): Session {
  if (user === "") return { user, authorization: `Bearer ${encodeURIComponent(secret.trim())}` };
  return { user, authorization: `Basic ${btoa(String.fromCharCode(...new TextEncoder().encode(`${user}:${secret}`)))}` };
}

/** Returns the headers of a request. With the second one, a rejection does not open the browser's own dialog. */
export function requestHeaders(accept: string): Record<string, string> {
  const session = currentSession();
  return { accept, "x-requested-with": "console", ...(session && { authorization: session.authorization }) };
}
