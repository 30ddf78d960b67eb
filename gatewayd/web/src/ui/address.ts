// Addresses that nodes tell. A browser would run some kinds of them.

/** The address if it leads to a page, else an empty text. */
export function pageAt(address: string): string {
  const url = URL.canParse(address) ? new URL(address) : null;
  return url && /^https?:$/.test(url.protocol) ? url.href : "";
}

/** The page of the manual with this path, which each node has; empty when that is no such path. */
export const manualAt = (path: string): string => (/^docs\/[\w/-]+\.md$/.test(path) ? `/${path}` : "");

/** The console of the node whose REST API has this address; empty when that is none. */
export const pageOf = (restAddr: string): string => (restAddr ? pageAt(`${location.protocol}//${restAddr}/cluster`) : "");
