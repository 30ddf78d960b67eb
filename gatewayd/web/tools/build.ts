// Builds the console into one file. With --check it writes nothing, and fails where the files in the repository differ from what it builds.
import { createHash } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";
import { types } from "./types";

const PROTOS = ["reason", "console", "trust", "bft"].map((name) => `../../api/proto/mareedb/v1/${name}.proto`);
const TYPES = "src/api.ts";
const PAGE = "../assets/console.html";
// What a browser loads at first, compressed.
const MOST_BYTES = 45 * 1024;
const isCheck = process.argv.includes("--check");

function keep(path: string, text: string): void {
  if (!isCheck) writeFileSync(path, text);
  else if (readFileSync(path, "utf8") !== text)
    throw new Error(`${path} is not what its sources make: run 'npm run build' in gatewayd/web/ and commit it`);
}

async function bundle(entry: string): Promise<string> {
  const { outputFiles } = await build({
    entryPoints: [entry],
    bundle: true,
    minify: true,
    write: false,
    charset: "utf8",
    legalComments: "none",
    // The first ones that know light-dark() and :has().
    target: ["chrome123", "firefox121", "safari17.5"],
  });
  return outputFiles[0]?.text.trim() ?? "";
}

// Makes a browser run and apply what is in the page, and nothing else.
const hash = (text: string) => `'sha256-${createHash("sha256").update(text).digest("base64")}'`;

function page(script: string, style: string): string {
  if (/<\/(script|style)/i.test(script + style)) throw new Error("a text in the script or the style would end it");
  const policy = [
    "default-src 'none'",
    `script-src ${hash(script)}`,
    `style-src ${hash(style)}`,
    "img-src data:",
    "connect-src 'self'",
    "base-uri 'none'",
    "form-action 'none'",
  ].join("; ");
  const parts: Record<string, string> = { POLICY: policy, SCRIPT: script, STYLE: style };
  return readFileSync("src/page.html", "utf8").replace(/\{\{(\w+)\}\}/g, (_, name: string) => parts[name] ?? "");
}

const header = "// Made by tools/build.ts from api/proto. Do not edit it: change the protos, then run 'npm run build'.\n\n";
keep(TYPES, `${header + PROTOS.map((path) => types(readFileSync(path, "utf8"))).join("\n\n")}\n`);
const html = page(await bundle("src/main.tsx"), await bundle("src/style/all.css"));
const size = gzipSync(html, { level: 9 }).length;
console.log(`the console has ${(html.length / 1024).toFixed(1)} KiB, ${(size / 1024).toFixed(1)} KiB compressed`);
if (size > MOST_BYTES) throw new Error(`that is more than ${MOST_BYTES / 1024} KiB`);
keep(PAGE, html);
