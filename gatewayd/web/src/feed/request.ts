// Sends requests to the node that serves this page.
import { requestHeaders } from "./session.ts";

/** The body of an error response. */
export interface ErrorResponse {
  code: string;
  message: string;
  remedy: string | null;
}

/** The node wants credentials, or other ones. */
export class Denied extends Error {
  readonly status: number;

  constructor(status: number) {
    super("The request was denied.");
    this.status = status;
  }
}

const TIMEOUT_MS = 4000;

/** Fetches a JSON document. Throws on a timeout or an error response, with the node's message if there is one. */
export async function fetchJson<T>(path: string): Promise<T> {
  const response = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS), headers: requestHeaders("application/json") });
  if (response.ok) return response.json();
  const error: Partial<ErrorResponse> = await response.json().catch(() => ({}));
  if (error.code === "UNAUTHENTICATED" || error.code === "PERMISSION_DENIED") throw new Denied(response.status);
  throw new Error([error.message ?? `The node responded with status ${response.status}.`, error.remedy].filter(Boolean).join(" "));
}
