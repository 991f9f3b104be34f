// Builds dist/ from src/. With --compare, writes nothing and fails if dist/ differs from a fresh build.
import { build } from "esbuild";
import { existsSync, mkdirSync, readFileSync, readdirSync, writeFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { gunzipSync, gzipSync } from "node:zlib";

const MAX_COMPRESSED_BYTES = 200_000;

process.chdir(fileURLToPath(new URL(".", import.meta.url)));

function licenceNotices(libraries) {
  const { dependencies } = JSON.parse(readFileSync("package.json", "utf8"));
  const notices = (libraries ?? Object.keys(dependencies)).map(
    (name) => `${name} ${dependencies[name]}\n\n${readFileSync(`node_modules/${name}/LICENSE`, "utf8").trim()}`,
  );
  return `/*! This file includes the following libraries.\n\n${notices.join("\n\n----\n\n")}\n*/`;
}

const { outputFiles } = await build({
  entryPoints: ["src/app.tsx", "src/app.css"],
  outdir: "dist",
  bundle: true,
  minify: true,
  format: "esm",
  target: ["es2022", "chrome111", "firefox115", "safari16.4"],
  footer: { js: licenceNotices(), css: licenceNotices(["uplot"]) },
  write: false,
});
const files = new Map(outputFiles.map((file) => [file.path.split("/").at(-1), Buffer.from(file.contents)]));
files.set("index.html", readFileSync("src/index.html"));

const compressed = new Map([...files].map(([name, bytes]) => [`${name}.gz`, gzipSync(bytes, { level: 9 })]));
const size = [...compressed.values()].reduce((sum, bytes) => sum + bytes.length, 0);
if (size > MAX_COMPRESSED_BYTES) {
  console.error(`the dashboard has ${size} bytes compressed; the limit is ${MAX_COMPRESSED_BYTES}`);
  process.exit(1);
}

/** Compares a .gz file by its content, because versions of zlib compress differently. */
function isCurrent(name) {
  const expected = files.get(name.replace(/\.gz$/, ""));
  if (!expected || !existsSync(`dist/${name}`)) return false;
  const stored = readFileSync(`dist/${name}`);
  return expected.equals(name.endsWith(".gz") ? gunzipSync(stored) : stored);
}

mkdirSync("dist", { recursive: true });
const outdated = [...new Set([...files.keys(), ...compressed.keys(), ...readdirSync("dist")])].filter((name) => !isCurrent(name));
if (!process.argv.includes("--compare")) {
  for (const [name, bytes] of [...files, ...compressed]) if (outdated.includes(name)) writeFileSync(`dist/${name}`, bytes);
} else if (outdated.length > 0) {
  console.error(`contrib/ui/dist does not match the source (${outdated.join(", ")}); run "npm run build" in contrib/ui and commit it`);
  process.exit(1);
}
console.log(`contrib/ui/dist matches the source: ${size} bytes compressed`);
