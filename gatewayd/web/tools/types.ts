// Generates TypeScript types for the JSON form of protobuf messages.

const SCALARS: Record<string, string> = {
  double: "number",
  float: "number",
  int32: "number",
  int64: "number",
  uint32: "number",
  uint64: "number",
  bool: "boolean",
  string: "string",
  bytes: "string",
};
// Integer fields that are encoded as decimal strings. This must match api/build.rs.
const STRING_ENCODED = /revision$|^log_index$/;

// Optional fields and nested messages are null in JSON when absent.
function typeOf(rule: string | undefined, type: string, field: string): string {
  const name = type === "uint64" && STRING_ENCODED.test(field) ? "string" : (SCALARS[type] ?? type);
  if (rule === "repeated") return `${name}[]`;
  return rule === "optional" || !(type in SCALARS) ? `${name} | null` : name;
}

// Unsupported syntax fails the build, because a skipped type would only be noticed in a browser.
export function types(proto: string): string {
  const lines: string[] = [];
  let inside = false;
  const messages = proto.replace(/^(\/\/.*\n)*service \w+ \{\n[^}]*\}$/gm, "");
  for (const line of messages.split("\n").map((line) => line.trim())) {
    const message = line.match(/^message (\w+) \{(\})?$/);
    const field = line.match(/^(?:(optional|repeated) )?(\w+) (\w+) = \d+;$/);
    if (line === "" || /^(syntax|package|import) /.test(line)) lines.push("");
    else if (line.startsWith("//")) lines.push(`${inside ? "  " : ""}/**${line.slice(2)} */`);
    else if (message) {
      inside = !message[2];
      lines.push(inside ? `export interface ${message[1]} {` : `export type ${message[1]} = Record<string, never>;`);
    } else if (line === "}" && inside) {
      inside = false;
      lines.push("}");
    } else if (field && inside) lines.push(`  ${field[3]}: ${typeOf(field[1], field[2] ?? "", field[3] ?? "")};`);
    else throw new Error(`gatewayd/web/tools/types.ts cannot parse this proto line: ${line}`);
  }
  return lines
    .join("\n")
    .replace(/ \*\/\n( *)\/\*\*/g, "\n$1 *")
    .replace(/\n{3,}/g, "\n\n")
    .trim();
}
