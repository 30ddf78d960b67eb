// Names of nodes are often host names, longer than a chart has room for.

/** The names without the domain that all of them share, and cut in the middle where they are longer than that. */
export function shortNames(names: string[], most: number): Map<string, string> {
  const domain = names[0]?.match(/\..*$/)?.[0] ?? "";
  const isShared = domain !== "" && !/^[\d.:]+$/.test(names[0] ?? "") && names.every((name) => name.endsWith(domain) && name !== domain);
  return new Map(names.map((name) => [name, cut(isShared ? name.slice(0, -domain.length) : name, most)]));
}

/** A text with these names in their short form. */
export function shorten(text: string, names: Map<string, string>): string {
  let short = text;
  for (const [name, to] of names) if (name !== to) short = short.replaceAll(name, to);
  return short;
}

/** Both ends tell names apart, so the middle goes. */
export function cut(name: string, most: number): string {
  if (name.length <= most) return name;
  const end = Math.ceil((most - 1) / 2);
  return `${name.slice(0, most - 1 - end)}…${name.slice(-end)}`;
}

/** Names for the narrowest places: n1, n2 where the names differ only in their numbers. */
export function tinyNames(names: string[], most: number): Map<string, string> {
  const prefix = names[0]?.replace(/\d+$/, "") ?? "";
  const areNumbered = prefix !== "" && names.every((name) => name.startsWith(prefix) && /^\d+$/.test(name.slice(prefix.length)));
  return areNumbered ? new Map(names.map((name) => [name, prefix.charAt(0) + name.slice(prefix.length)])) : shortNames(names, most);
}
