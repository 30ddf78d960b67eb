// Shortens node names, which are often host names that are too long for a chart.

/** Strips the domain that all names share, and truncates each name to `max` characters. */
export function shortNames(names: string[], max: number): Map<string, string> {
  const domain = names[0]?.match(/\..*$/)?.[0] ?? "";
  const isShared = domain !== "" && !/^[\d.:]+$/.test(names[0] ?? "") && names.every((name) => name.endsWith(domain) && name !== domain);
  return new Map(names.map((name) => [name, truncate(isShared ? name.slice(0, -domain.length) : name, max)]));
}

/** Replaces the node names in a text with their short forms. */
export function shorten(text: string, names: Map<string, string>): string {
  let short = text;
  for (const [name, to] of names) if (name !== to) short = short.replaceAll(name, to);
  return short;
}

/** Truncates a name in the middle, because names usually differ at either end. */
export function truncate(name: string, max: number): string {
  if (name.length <= max) return name;
  const end = Math.ceil((max - 1) / 2);
  return `${name.slice(0, max - 1 - end)}…${name.slice(-end)}`;
}

/** Abbreviates names to n1, n2 and so on if they differ only in a trailing number. */
export function tinyNames(names: string[], max: number): Map<string, string> {
  const prefix = names[0]?.replace(/\d+$/, "") ?? "";
  const areNumbered = prefix !== "" && names.every((name) => name.startsWith(prefix) && /^\d+$/.test(name.slice(prefix.length)));
  return areNumbered ? new Map(names.map((name) => [name, prefix.charAt(0) + name.slice(prefix.length)])) : shortNames(names, max);
}
