// Browser tests of watching a run: logs, charts, the job's header, list filters, the queue, and the session's privacy.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { hostname } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { fact } from "./shown.mjs";

const TRAINER = fileURLToPath(new URL("trainer.py", import.meta.url));

/**
 * Runs all tests on an idle cluster with two nodes. `page` is logged in as root, and `run` calls `ff`.
 * @returns {Promise<string[]>} the paths of pages with charts and other job tabs
 */
export async function watch(page, run, directory) {
  const address = new URL(page.url()).origin;
  const visit = (path) => page.goto(address + path);
  const submit = (name, ...args) => run("job", "submit", "--name", name, ...args).match(/j\d+/)[0];
  const finish = join(directory, "finish");
  const trainer = (name, loss) => submit(name, "--port", "board", "-o", join(directory, "%x-%j.out"), "--", "python3", "-B", TRAINER, loss, finish);
  const [first, second] = [trainer("baseline", "100"), trainer("<b>tuned</b>", "50")];

  await visit(`/jobs/${first}`);
  await header(page, join(directory, `baseline-${first.slice(1)}.out`));
  await logs(page, () => writeFileSync(finish, ""));
  await page.getByRole("link", { name: "Charts", exact: true }).click();
  await charts(page);
  await visit("/jobs?state=all");
  await comparison(page, first, second);
  await batchScript(page, run, visit, directory);
  await lists(page, run, visit, submit);
  await queue(page, run, visit, submit);
  await otherPorts(page);
  return [...["charts", "timeline", "details"].map((tab) => `/jobs/${first}?tab=${tab}`), `/compare?jobs=${first}+${second}`];
}

async function header(page, outputFile) {
  await fact(page, "Hosts").getByText(hostname()).waitFor();
  assert.equal(await fact(page, "Output file").innerText(), outputFile);
  assert.equal(await fact(page, "Attempt").innerText(), "1");
  assert.equal(await fact(page, "Ports").innerText(), "board");
  // CPU use needs two samples, which are ten seconds apart.
  await fact(page, "CPU").getByText(/^\d+\.\d+ cores/).waitFor({ timeout: 60_000 });
  assert.match(await fact(page, "Memory").innerText(), /^[\d.]+ MiB/);
}

async function logs(page, finish) {
  const log = page.getByRole("log", { name: "Output" });
  assert((await log.boundingBox()).y < 400, "the log is not on the first screen");
  const bars = log.locator("p", { hasText: "epoch" });
  const drawn = await bars.innerText();
  assert.match(drawn, /\d\d:\d\d:\d\d/);
  finish();
  await log.getByText("epoch 2: 100%").waitFor();
  for (const load of ["live", "reloaded"]) {
    assert.deepEqual((await bars.allInnerTexts()).map((text) => text.match(/epoch.*%/)[0]), ["epoch 1: 100%", "epoch 2: 100%"], load);
    assert.equal(await log.getByText("accuracy").count(), 2, "lines with a percentage are not progress bars");
    await page.reload();
    await log.getByText("epoch 2: 100%").waitFor();
  }
  const download = async () => {
    const [file] = await Promise.all([page.waitForEvent("download"), page.getByRole("button", { name: "Download" }).click()]);
    return readFileSync(await file.path(), "utf8");
  };
  assert.match(await download(), /^\d{4}-\d\d-\d\dT[\d:]{8}\.\d{3}Z accuracy 10%$/m);
  await page.getByLabel("Timestamps").uncheck();
  assert.doesNotMatch(await bars.first().innerText(), /\d\d:\d\d:\d\d/);
  const text = await download();
  assert.match(text, /^accuracy 10%\naccuracy 20%$/m);
  assert(text.match(/^epoch 1/gm).length > 2, "the download lacks the redraws, or the bar was never redrawn");
}

async function charts(page) {
  const plot = page.getByRole("img", { name: "loss: rank 0 1", exact: true });
  const ticks = (axis) => plot.locator(`.${axis}-axis text`).allTextContents();
  await plot.waitFor();
  const whole = await ticks("x");
  assert.deepEqual(whole.slice(-2), ["100", "step"]);
  assert((await ticks("y")).includes("100"));
  assert.equal(await page.locator("main b").count(), 0, "a metric's name was rendered as markup");
  const gapped = await page.getByRole("img", { name: "<b>metric</b>" }).locator("path").getAttribute("d");
  assert.equal(gapped.match(/M/g).length, 2, "the line does not break at NaN");

  const { x, y, width } = await plot.boundingBox();
  await page.mouse.move(x + width / 2, y + 100);
  const tooltip = await page.locator(".tooltip", { hasText: "step" }).innerText();
  const [, step, loss] = tooltip.match(/step (\d+)\s+rank 0 ([\d.]+)/);
  assert(Math.abs(loss - 100 / step) < 0.001, tooltip);
  await page.mouse.down();
  await page.mouse.move(x + 0.7 * width, y + 100);
  await page.mouse.up();
  const zoomed = (await ticks("x")).slice(0, -1).map(Number);
  assert(zoomed.length > 1 && zoomed.every((tick) => tick > 30 && tick < 80), String(zoomed));
  assert((await ticks("y")).every((tick) => tick < 4), "the vertical axis does not follow the zoom");
  await page.getByRole("button", { name: "Reset zoom" }).click();
  assert.deepEqual(await ticks("x"), whole);
  await plot.press("+");
  assert.notDeepEqual(await ticks("x"), whole);
  await plot.press("Escape");
  await page.getByLabel("Log scale").check();
  assert.deepEqual(await ticks("y"), ["1", "2", "5", "10", "20", "50", "100"]);
  for (const axis of ["run time", "clock time"]) {
    await page.getByRole("button", { name: axis }).click();
    assert.equal((await ticks("x")).at(-1), axis);
  }
}

async function comparison(page, first, second) {
  for (const job of [first, second]) await page.getByRole("checkbox", { name: `(${job})` }).check();
  await page.getByRole("link", { name: `Compare ${first}, ${second}` }).click();
  const plot = page.getByRole("img", { name: `loss: baseline ${first} 1, <b>tuned</b> ${second} 0.5` });
  await plot.waitFor();
  assert.equal(await plot.locator("path").count(), 2);
  assert.equal(await page.locator("main b").count(), 0, "a job's name was rendered as markup");
  await page.getByRole("searchbox").fill(`j9999 ${second}`);
  await page.getByText("Cannot plot j9999").waitFor();
  await page.getByRole("img", { name: "loss: rank 0 0.5" }).waitFor();
}

async function batchScript(page, run, visit, directory) {
  const [file, script] = [join(directory, "job.sh"), "#!/bin/bash\n#SBATCH -J batch -o /dev/null\necho '<b>hello</b>'\n"];
  writeFileSync(file, script, { mode: 0o700 });
  run("run", file);
  await visit("/jobs/batch?tab=details");
  assert.equal(await page.locator("#script").textContent(), script);
  assert.doesNotMatch(await page.locator(".command").first().innerText(), /SBATCH/);
}

async function lists(page, run, visit, submit) {
  const waitForNames = (...names) => page.waitForFunction(
    (expected) => [...document.querySelectorAll("tbody .name a")].map((link) => link.textContent).join() === expected, names.join());
  const click = (name) => page.getByRole("main").getByRole("link", { name, exact: true }).click();
  for (const [name, code] of [["list-b", 0], ["list-c", 1], ["list-a", 0]]) submit(name, "--", "sh", "-c", `exit ${code}`);
  await visit("/jobs?state=ended&find=list-");
  await waitForNames("list-a", "list-c", "list-b");
  await click(/^name/);
  await waitForNames("list-a", "list-b", "list-c");
  await click(/^name/);
  await waitForNames("list-c", "list-b", "list-a");
  for (const name of ["mine", "last hour"]) {
    await click(name);
    await page.locator("[aria-current]", { hasText: name }).waitFor();
  }
  await click("failed 1");
  await waitForNames("list-c");
  await click("list-c");
  await page.getByRole("button", { name: "Run again" }).waitFor();

  // Another user has no jobs of their own here, and cannot run root's job again.
  const context = await page.context().browser().newContext();
  const other = await context.newPage();
  await other.goto(`${page.url()}#${run("token", "create", "nobody", "--role", "operator")}`);
  await other.locator(".title .failed").waitFor();
  assert.equal(await other.getByRole("button", { name: "Run again" }).count(), 0);
  await other.goto(new URL("/jobs?state=all&mine=1", page.url()).href);
  await other.getByText("No jobs match.").waitFor();
  await context.close();
}

async function queue(page, run, visit, submit) {
  const gang = (name, ...args) => submit(name, "-n", "2", "--exclusive", ...args, "--", "sleep", "600");
  const jobs = [gang("holder", "-t", "150m"), gang("next", "-t", "1h"), gang("unlimited"), gang("last")];
  await visit("/queue");
  const row = (name) => page.getByRole("row").filter({ has: page.getByRole("link", { name, exact: true }) });
  for (const [name, start] of [["next", /^in 2 h \d+ min$/], ["unlimited", /^in 3 h \d+ min$/], ["last", "unknown"]]) {
    await row(name).getByText(start).waitFor();
  }
  await page.getByRole("columnheader", { name: "GPUs" }).waitFor();
  await row("next").getByRole("link", { name: jobs[0], exact: true }).click();
  await page.getByRole("heading", { name: "holder" }).waitFor();
  await visit(`/jobs/${jobs[1]}`);
  await fact(page, "Expected start").getByText(/^in 2 h/).waitFor();
  for (const job of jobs.reverse()) run("job", "stop", job);
}

/** Another server on the same host, such as a TensorBoard, must learn nothing about the session. */
async function otherPorts(page) {
  const session = await page.evaluate(() => localStorage.getItem("firefly-session"));
  assert.match(session, /^fft_/);
  const server = createServer((request, response) => response.end(JSON.stringify(request.headers))).listen(0, "127.0.0.1");
  await once(server, "listening");
  try {
    const headers = await (await page.goto(`http://127.0.0.1:${server.address().port}/`)).json();
    assert(!("cookie" in headers) && !JSON.stringify(headers).includes(session), JSON.stringify(headers));
    assert.equal(await page.evaluate(() => localStorage.length), 0);
  } finally {
    server.closeAllConnections();
    server.close();
  }
  await page.goBack();
}
