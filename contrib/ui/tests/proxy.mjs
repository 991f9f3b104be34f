// Steps of services.mjs that put a real nginx in front of m1. The lab has a network of its own, so the ports are free.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { promisify } from "node:util";
import { waitFor } from "./browser.mjs";
import { PASSWORD, act, enterPassword, isLive, newPage, originOf, sees, shell, visit } from "./harness.mjs";

/** Runs `use` while nginx serves `server`, in which `ca.crt` is the cluster's CA. */
async function withNginx(server, use) {
  const directory = mkdtempSync(`${tmpdir()}/muster-nginx-`);
  const paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((name) => `${name}_temp_path ${directory}/${name};`).join("");
  writeFileSync(`${directory}/ca.crt`, await shell("m1", "cat /etc/muster/tls/ca.crt"));
  writeFileSync(
    `${directory}/nginx.conf`,
    `daemon off; master_process off; pid pid; events {} http { access_log off; ${paths} ${server} }`,
  );
  const nginx = spawn("nginx", ["-p", directory, "-c", `${directory}/nginx.conf`, "-e", "stderr"], { stdio: "inherit" });
  const exited = once(nginx, "exit");
  try {
    await waitFor("nginx", () => existsSync(`${directory}/pid`));
    await use();
  } finally {
    nginx.kill();
    await exited;
    rmSync(directory, { recursive: true });
  }
}

/** Signs in at `url`, reads a log and changes a key. Returns whether the page had to poll. */
async function useDashboard(url) {
  const page = await newPage();
  let hasPolled = false;
  page.on("request", (request) => (hasPolled ||= request.url().includes("stream?poll")));
  await page.goto(url);
  await enterPassword(page, "ann");
  await isLive(page);
  await visit(page, "units/web@.service", "web@.service");
  await sees(page.getByRole("log"), "web 3 has version");
  await visit(page, "store?key=/muster/flags", "Store");
  await act(page, "Add key", /create/, { Name: `proxy-${Date.now()}` });
  await page.context().close();
  return hasPolled;
}

/** Returns the status of a sign-in from the local address `source`. */
async function signInStatus(url, source, user, password) {
  const options = ["-sk", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", "--interface", source, "-H", "Muster-Dashboard: 1"];
  return Number((await promisify(execFile)("curl", [...options, "-d", JSON.stringify({ user, password }), `${url}api/session`])).stdout);
}

const lockOut = (url, source, user) => waitFor("the lock-out", async () => (await signInStatus(url, source, user, "wrong")) === 429);

async function nginxWorksWithDefaultSettings() {
  const [proxy, member] = ["http://127.0.0.1:8080", originOf("m1")];
  const server = `server {
    listen 127.0.0.1:8080;
    location /ui/ { proxy_pass ${member}; }
    location /ops/east/ { proxy_pass ${member}/; }
    location /buffered/ { proxy_pass ${member}/ui/; proxy_ignore_headers X-Accel-Buffering; proxy_buffer_size 1m; proxy_buffers 4 1m; }
  }`;
  await withNginx(server, async () => {
    await lockOut(`${proxy}/ui/`, "127.0.0.1", "bob");
    assert.equal(await useDashboard(`${proxy}/ui/`), false, "nginx passes the stream on");
    await useDashboard(`${proxy}/ops/east/ui`);
    assert.equal(await useDashboard(`${proxy}/buffered/`), true);
  });
}

async function nginxWorksAsTheManualSays() {
  const manual = readFileSync(new URL("../../doc/guides/dashboard-proxy.md", import.meta.url), "utf8");
  const server = /```nginx\n([^`]+)/
    .exec(manual)[1]
    .replace("443", "127.0.0.1:8443")
    .replace("https://m1:2379", originOf("m1"))
    .replace("/etc/nginx/muster-ca.crt", "ca.crt")
    .replace("/etc/nginx/ops.crt", process.env.MUSTER_CERT)
    .replace("/etc/nginx/ops.key", process.env.MUSTER_KEY);
  const setting = `printf '[store]\\ndashboard_proxies = ["10.77.0.1"]\\n' >/etc/muster/muster.toml.d/proxy.toml`;
  await shell("m1", `mkdir -p /etc/muster/muster.toml.d && ${setting} && systemctl restart muster-store`);
  const url = "https://127.0.0.1:8443/muster/";
  await withNginx(server, async () => {
    await lockOut(url, "127.0.0.2", "ann");
    assert.equal(await signInStatus(url, "127.0.0.3", "ann", PASSWORD), 200);
    await useDashboard(url);
  });
  const audit = () => shell("m1", "journalctl -u muster-store MUSTER_AUDIT_USER=ann -n 1 -o json");
  await waitFor("the browser's address in the audit log", async () => (await audit()).includes("127.0.0.1"));
}

export const proxySteps = [nginxWorksWithDefaultSettings, nginxWorksAsTheManualSays];
