// Browser tests of the web UI against a real cluster (`make page-test`). They cover common tasks, error reporting,
// accessibility (axe-core, in light, dark and phone views) and Lighthouse scores.
//
//   node tests/page/check.mjs FF STATE SCREENSHOTS [LINK]
//
// FF is the binary, STATE a new directory for the cluster, and SCREENSHOTS the output directory. LINK is the login link
// of a large cluster, on which the first load of each page is timed.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { existsSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join } from "node:path";
import { actions } from "./actions.mjs";
import { failover } from "./failover.mjs";
import { figures } from "./figures.mjs";
import { incidents } from "./incidents.mjs";
import { order } from "./order.mjs";
import { sweep } from "./sweep.mjs";
import { scores } from "./scores.mjs";
import { trainers } from "./trainers.mjs";
import { watch } from "./watch.mjs";

const [, , ff, state, screenshots, largeSite] = process.argv;
const require = createRequire(new URL("../../.cache/page/", import.meta.url));
const { chromium } = require("playwright-core");
const axe = readFileSync(require.resolve("axe-core/axe.min.js"), "utf8");
const browserNames = ["chromium", "chromium-browser", "google-chrome"];
const places = (process.env.PATH ?? "").split(delimiter).flatMap((dir) => browserNames.map((name) => join(dir, name)));
const program = process.env.CHROMIUM ?? places.find((file) => existsSync(file));
assert(program, "chromium was not found: deploy/setup.sh page installs it");

/** Calls `ff` on the cluster in a directory. `json` parses the output, and `as` acts with a user's token. */
function command(directory, variables = {}) {
  const options = { encoding: "utf8", stdio: ["ignore", "pipe", "inherit"], env: { ...process.env, FIREFLY_STATE: directory, ...variables } };
  const call = (...args) => execFileSync(ff, args, options).trim();
  return Object.assign(call, { json: (...args) => JSON.parse(call("--json", ...args)), as: (token) => command(directory, { FIREFLY_TOKEN: token }) });
}
const run = command(state);
const VIEWS = {
  light: { colorScheme: "light", viewport: { width: 1280, height: 860 } },
  dark: { colorScheme: "dark", viewport: { width: 1280, height: 860 } },
  phone: { colorScheme: "light", viewport: { width: 390, height: 844 }, hasTouch: true },
};
/** Limits for the first load of a page. */
const MAX_MS = 1000;
const MAX_BYTES = 200_000;
/** After this time, the large site has no forecast to reuse, so that a page waits for a new one. */
const FORECAST_EXPIRY_MS = 7000;
const MARKUP = "<img src=x onerror=document.title='HACKED'>";

mkdirSync(screenshots, { recursive: true });
const options = {
  executablePath: program,
  args: ["--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"],
};
const browser = await chromium.launch(options);
const faults = [];

/** Opens a page and records its script errors. */
async function open(context) {
  const page = await context.newPage();
  page.on("pageerror", (error) => faults.push(`script: ${error.message}`));
  page.on("console", (line) => line.text().includes("Content Security Policy") && faults.push(line.text()));
  return page;
}

/** A trace file (see `types/src/trace.rs`) with a one-hour event that starts `later` seconds from now. */
function events(lane, name, later = 0) {
  const file = Buffer.alloc(128);
  const begin = BigInt(Math.round((parseFloat(readFileSync("/proc/uptime", "utf8")) + later) * 1e9));
  [0x3163725453524646n, 1n].forEach((number, i) => file.writeBigUInt64LE(number, 8 * i));
  file.write(lane, 16);
  [1n, begin, 3_600_000_000_000n, 0n].forEach((number, i) => file.writeBigUInt64LE(number, 64 + 8 * i));
  file.write(name, 96);
  return file;
}

async function logIn(page) {
  await page.goto(run("dashboard"));
  await page.getByRole("button", { name: "Log out" }).waitFor();
}

/** Counts axe-core violations. It needs a context that bypasses the content security policy. */
async function findings(context, name, path, address) {
  const page = await context.newPage();
  await page.goto(address + path);
  await page.locator("h1").waitFor();
  await page.waitForTimeout(300);
  const wide = await page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
  if (wide > 0) faults.push(`${name} ${path} is ${wide} pixels too wide`);
  await page.screenshot({ path: join(screenshots, `${name}${path.replace(/\W+/g, "-").replace(/-$/, "") || "-overview"}.png`) });
  await page.evaluate(axe);
  const { violations } = await page.evaluate(() => globalThis.axe.run());
  for (const { id, nodes } of violations) faults.push(`axe-core: ${name} ${path}: ${id}: ${nodes[0].html} ${nodes[0].failureSummary}`);
  await page.close();
  return violations.length;
}

async function work() {
  const context = await browser.newContext(VIEWS.light);
  const page = await open(context);
  // A logged-out user sees only the login form, and returns to the requested page afterwards.
  const address = new URL(run("dashboard")).origin;
  await page.goto(`${address}/jobs`);
  await page.getByLabel("Your token").fill("fft_00");
  await page.getByRole("button", { name: "Log in" }).click();
  await page.getByText("this token is invalid").waitFor();
  await page.getByLabel("Your token").fill(run("token", "create", "root", "--role", "admin"));
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { name: "Jobs" }).waitFor();

  // Markup in a job's name, output and trace must be shown as text.
  const lane = join(state, "lane");
  writeFileSync(lane, events("<b>lane</b>", "<img src=x onerror=alert(1)>"));
  run("run", "-d", "--suspendable", "--name", MARKUP, "--", "sh", "-c",
    `cp ${lane} $FIREFLY_TRACE/; ` + "i=0; while [ $i -lt 5000 ]; do i=$((i+1)); echo line $i \"<b>bold</b>\"; done; while sleep 0.2; do i=$((i+1)); echo now $i; done");
  await page.getByRole("link", { name: MARKUP, exact: true }).click();
  const log = page.getByRole("log", { name: "Output" });
  await log.getByText("now 5005").waitFor();
  assert.equal(await page.locator("main img, main b").count(), 0, "user text was rendered as markup");
  await page.getByRole("link", { name: "Timeline" }).click();
  await page.getByText("<b>lane</b>").waitFor();
  assert.equal(await page.getByRole("img", { name: "<b>lane</b>" }).locator("title").innerHTML().then((text) => text.includes("&lt;img src=x")), true);
  assert.equal(await page.locator("main img, main b").count(), 0, "user text was rendered as markup");
  await page.getByRole("link", { name: "Logs" }).click();
  await page.getByLabel("Search the output").fill("LINE 17 <B");
  await log.getByText("line 17 <b>").waitFor();
  assert.equal(await log.locator("p").count(), 1);
  await page.getByLabel("Search the output").fill("");

  // Restart the scheduler while the page is open.
  // Kill the supervisor first, or it would restart the scheduler too quickly.
  for (const name of ["supervisor", "scheduler"]) process.kill(JSON.parse(readFileSync(join(state, "run", `${name}.json`))).pid, "SIGKILL");
  await page.getByText("The scheduler is not responding").waitFor();
  run("up");
  await page.getByText("The scheduler is not responding").waitFor({ state: "detached" });
  const lines = await log.locator("p").count();
  await page.waitForFunction((before) => document.querySelectorAll(".log p").length > before, lines);

  // By keyboard alone: the dialog has the focus, Escape changes nothing.
  await page.getByRole("button", { name: "Stop …" }).focus();
  await page.keyboard.press("Enter");
  await page.getByRole("dialog").waitFor();
  await page.keyboard.press("Escape");
  await page.getByRole("dialog").waitFor({ state: "detached" });
  assert.equal(await page.locator(".title .state").innerText(), "running");
  await page.getByRole("button", { name: "Stop …" }).click();
  await page.keyboard.type("seen enough");
  await page.getByRole("button", { name: "Stop job" }).click();
  await page.locator(".title .stopped").waitFor();

  const jobPaths = [...await watch(page, run, state), ...await incidents(page, run), ...await sweep(page, run)];
  for (const test of [order, trainers, actions, figures]) await test(page, run, state);

  // A full queue, for the following checks.
  for (const name of ["first", "second", "third"]) run("job", "submit", "-n", "2", "--exclusive", "--name", name, "--", "sleep", "600");
  await page.getByRole("link", { name: "Audit log" }).click();
  await page.getByRole("searchbox").fill("j1");
  await page.getByRole("cell", { name: "seen enough" }).first().waitFor();
  assert.equal(await page.evaluate(() => document.title), "Audit log · Firefly");

  run("node", "cordon", "n2", "--reason", "fan");
  await questions(address);
  // This job keeps a core busy, which would slow the browser and lower the Lighthouse scores.
  run("job", "stop", "busy-disk");
  const paths = ["/", "/files", "/jobs", "/jobs?state=all", "/jobs/j1", "/jobs/j2", "/jobs/waits-long", ...jobPaths, "/queue", "/nodes", "/accounts", "/accounts?by=job", "/audit", "/none"];
  let found = 0;
  for (const [name, view] of Object.entries(VIEWS)) {
    const look = await browser.newContext({ ...view, bypassCSP: true });
    found += await findings(look, name, "/jobs?find=log-in", address);
    await logIn(await open(look));
    for (const path of paths) found += await findings(look, name, path, address);
    await look.close();
  }
  console.log(`axe-core: ${found} findings on ${paths.length + 1} pages in ${Object.keys(VIEWS).length} views`);
  faults.push(...await scores(chromium, options, run("dashboard"), ["/jobs?find=log-in", ...paths], screenshots));
}

/** Common questions, the clicks from the overview to the answer, and the expected text. */
const QUESTIONS = [
  ["Where is the output of my job?", ["Jobs", "train"], ["log", /loss is 2/]],
  ["Does it learn?", ["Jobs", /^Charts of train/], ["img", /^loss: /]],
  ["Why does my job wait?", ["Queue"], ["row", /waits-long.*node.* of sufficient size/]],
  ["What would start it?", ["Queue", "waits-long"], ["paragraph", /^To start it: /]],
  ["Who is next?", ["Queue"], ["row", /waits-long/]],
  ["Who holds the nodes?", [/^[\d,]+\s*running$/], ["row", /train.*root/]],
  ["Which jobs failed, and why?", [], ["row", /breaks.*exited with code 3/]],
  ["Which nodes are not in service, and why?", [], ["row", /n2.*fan/]],
  ["Who did that?", ["Audit log"], ["row", /cordon.*fan/]],
  ["How much have I used?", ["Usage"], ["row", /root/]],
  ["Where does the cluster lose time?", ["Goodput"], ["row", /^hangs/]],
  ["How much disk space is free?", ["Files"], ["paragraph", /used, .* free/]],
  ["Who keeps the disks busy?", ["Files"], ["row", /busy-disk.*\/s/]],
];
const MAX_CLICKS = 2;

async function questions(address) {
  // These jobs occupy all nodes.
  for (const name of ["first", "second", "third"]) run("job", "stop", name);
  const lane = join(state, "curve");
  writeFileSync(lane, events("value: loss", "", 3));
  run("run", "-d", "--name", "train", "--", "sh", "-c", `cp ${lane} $FIREFLY_TRACE/; echo loss is 2; sleep 600`);
  run("run", "-d", "--name", "busy-disk", "--", "dd", "if=/dev/zero", "of=/dev/null", "bs=64K");
  run("job", "submit", "--name", "breaks", "--", "sh", "-c", "exit 3");
  run("job", "submit", "-n", "2", "--exclusive", "--name", "waits-long", "--", "true");
  const page = await open(await browser.newContext(VIEWS.light));
  await logIn(page);
  for (const [question, clicks, [role, text]] of QUESTIONS) {
    await page.goto(address);
    for (const name of clicks) await page.getByRole("link", { name, exact: typeof name === "string" }).first().click();
    const answer = role === "img" ? page.getByRole(role, { name: text }) : page.getByRole(role).filter({ hasText: text });
    const seen = await answer.first().waitFor({ timeout: 30_000 }).then(() => true, () => false);
    if (!seen || clicks.length > MAX_CLICKS) faults.push(`no answer after ${clicks.length} clicks: ${question}`);
  }
  console.log(`${QUESTIONS.length} everyday questions take at most ${Math.max(...QUESTIONS.map(([, clicks]) => clicks.length))} clicks each`);
}

/** Measures the time and the bytes of each page's first load on a large cluster. */
async function measure(link) {
  const context = await browser.newContext(VIEWS.light);
  const first = await open(context);
  await first.goto(link);
  await first.getByRole("button", { name: "Log out" }).waitFor();
  const storageState = await context.storageState();
  // This tab would go on polling, beside the page that is timed.
  await context.close();
  console.log("first view with 10,000 nodes and 50,000 jobs:");
  for (const path of ["/", "/jobs", "/queue", "/nodes", "/accounts"]) {
    // An empty cache, with only the session token.
    const fresh = await browser.newContext({ ...VIEWS.light, storageState });
    const page = await open(fresh);
    await page.waitForTimeout(FORECAST_EXPIRY_MS);
    const meter = await fresh.newCDPSession(page);
    let bytes = 0;
    await meter.send("Network.enable");
    meter.on("Network.loadingFinished", ({ encodedDataLength }) => (bytes += encodedDataLength));
    const began = performance.now();
    await page.goto(new URL(path, link).href, { waitUntil: "commit" });
    // A locator looks only every 500 ms, so the page looks in each frame.
    await page.evaluate(async () => {
      while (!document.querySelector("main table, main .pool")?.checkVisibility()) {
        if (performance.now() > 30_000) throw new Error(`${location.pathname} showed nothing within 30 s`);
        await new Promise(requestAnimationFrame);
      }
    });
    const took = performance.now() - began;
    console.log(`  ${path.padEnd(10)} ${took.toFixed(0).padStart(5)} ms ${(bytes / 1000).toFixed(0).padStart(5)} KB`);
    if (took > MAX_MS || bytes > MAX_BYTES) faults.push(`the first view of ${path} is too slow or too large`);
    await page.waitForTimeout(300);
    await page.screenshot({ path: join(screenshots, `large${path.replace("/", "-")}.png`) });
    await fresh.close();
  }
}

async function withCluster(call, options, test) {
  call("up", "--port-base", "0", ...options);
  try {
    await test(call);
  } finally {
    call("down");
  }
}

try {
  if (largeSite) {
    await measure(largeSite);
  } else {
    const replicated = `${state}-replicated`;
    const openWith = async (options) => open(await browser.newContext({ ...VIEWS.light, ...options }));
    await withCluster(command(replicated), ["--control", "3"], (call) => failover(openWith, call, replicated));
    await withCluster(run, [], work);
  }
} finally {
  await browser.close();
}
for (const fault of faults) console.error(fault);
process.exitCode = faults.length ? 1 : 0;
