// Validates addresses that nodes report, because a browser would execute a javascript: URL.

/** Returns the address if it is an HTTP or HTTPS URL, and otherwise an empty string. */
export function httpUrl(address: string): string {
  const url = URL.canParse(address) ? new URL(address) : null;
  return url && /^https?:$/.test(url.protocol) ? url.href : "";
}

/** Returns the URL at which the node serves a page of the manual, or an empty string if the path is invalid. */
export const manualUrl = (path: string): string => (/^docs\/[\w/-]+\.md$/.test(path) ? `/${path}` : "");

/** Returns the console URL for a node's REST address, or an empty string if the address is invalid. */
export const consoleUrl = (restAddr: string): string => (restAddr ? httpUrl(`${location.protocol}//${restAddr}/cluster`) : "");
