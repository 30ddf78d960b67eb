// Makes TypeScript types of the messages in proto files, as they stand in JSON documents.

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
// Numbers that are decimal strings, as api/build.rs has it.
const LARGE = /revision$|^log_index$/;

// A field that may be absent is null there, and so is a message within a message.
function typeOf(rule: string | undefined, type: string, field: string): string {
  const name = type === "uint64" && LARGE.test(field) ? "string" : (SCALARS[type] ?? type);
  if (rule === "repeated") return `${name}[]`;
  return rule === "optional" || !(type in SCALARS) ? `${name} | null` : name;
}

// Whatever this does not know ends the build: a type that is left out would be missed only in a browser.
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
    else throw new Error(`a proto has a line that gatewayd/web/tools/types.ts does not know: ${line}`);
  }
  return lines
    .join("\n")
    .replace(/\n{3,}/g, "\n\n")
    .trim();
}
