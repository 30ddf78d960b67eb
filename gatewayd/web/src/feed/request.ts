// One question to the node that serves this page.

/** What a node answers instead of a document. */
export interface Refusal {
  code: string;
  message: string;
  remedy: string | null;
}

const PATIENCE_MS = 4000;

/** The document at this path. Throws when none comes in time, with the node's own words if it has said why. */
export async function ask<T>(path: string): Promise<T> {
  const answer = await fetch(path, { signal: AbortSignal.timeout(PATIENCE_MS), headers: { accept: "application/json" } });
  if (answer.ok) return answer.json();
  const refusal: Partial<Refusal> = await answer.json().catch(() => ({}));
  throw new Error([refusal.message ?? `The node answered with status ${answer.status}.`, refusal.remedy].filter(Boolean).join(" "));
}
