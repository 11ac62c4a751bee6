// Browser tests that each action has the effect that it names, as the commands report it.

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";

/** A log of 3,000 lines, which gets 7,000 more once the file `go` exists. */
const LONG_LOG = (go) => `seq 3000; until [ -e ${go} ]; do sleep 0.1; done; for i in 3 4 5 6 7 8 9; do seq \${i}001 $((i+1))000; sleep 0.3; done`;

export async function actions(page, run, state) {
  const address = new URL(page.url()).origin;
  const named = (name) => run("job", "ls", "--all").split("\n").filter((line) => line.includes(` ${name} `));

  // Enter confirms a dialog.
  const first = run("job", "submit", "--name", "twice", "--", "sh", "-c", "echo first output; sleep 600");
  await page.goto(`${address}/jobs/twice`);
  await page.getByRole("button", { name: "Stop …" }).click();
  await page.keyboard.type("by Enter\n");
  await page.locator(".title .stopped").waitFor();

  // A second click submits nothing, although the page has refreshed. The page stays with its job.
  for (let click = 0; click < 2; click += 1) {
    await page.getByRole("button", { name: "Run again" }).click();
    await page.getByText("Submitted as").waitFor();
    await page.waitForTimeout(2500);
  }
  assert.equal(named("twice").length, 2);
  assert.equal(await page.locator("h1 .quiet").innerText(), first);
  run("job", "stop", "twice");

  await steering(page, run, address);
  await draining(page, run, address);
  await searching(page, run, address, state);

  // A job with a code snapshot names the command that reruns it.
  mkdirSync(`${state}/code`);
  writeFileSync(`${state}/code/train.sh`, "true");
  const copied = run("job", "submit", "--hold", "--snapshot", "-w", `${state}/code`, "--", "sh", "train.sh");
  run("job", "stop", copied);
  await page.goto(`${address}/jobs/${copied}`);
  const rerun = await page.locator(".title code").innerText();
  assert.equal(await page.getByRole("button", { name: "Run again" }).count(), 0);
  const copy = run(...rerun.split(" ").slice(1));
  assert.notEqual(run.json("job", "status", copy).snapshot, run.json("job", "status", copied).snapshot);
  run("job", "stop", "--wait", copy);

  // A time in the dialog schedules maintenance, also on a cordoned node.
  await page.goto(`${address}/nodes`);
  for (const [button, year] of [["Cordon or drain … n2", 2040], ["Maintenance … n2", 2041]]) {
    await page.getByRole("button", { name: button }).click();
    await page.getByLabel("start", { exact: true }).fill(`${year}-06-15T12:00`);
    await page.keyboard.press("Enter");
    await page.getByRole("cell", { name: new RegExp(String(year)) }).waitFor();
    if (year === 2040) assert.doesNotMatch(run("node", "ls"), /cordoned|drain/);
    await page.getByRole("button", { name: "Cancel the maintenance of n2" }).click();
    await page.getByRole("heading", { name: "Maintenance" }).waitFor({ state: "detached" });
    run("node", year === 2040 ? "cordon" : "uncordon", "n2");
  }
  await page.goto(`${address}/audit?about=n2`);
  await page.getByRole("row").filter({ hasText: /drop maintenance.*n2 from 2040-06-1\d.* until 2040/ }).waitFor();

  // Earlier lines continue without a gap after the oldest ones were dropped.
  run("job", "submit", "--name", "long-log", "--", "sh", "-c", LONG_LOG(`${state}/go`));
  await page.goto(`${address}/jobs/long-log`);
  const log = page.getByRole("log", { name: "Output" });
  await log.getByText("3000", { exact: true }).waitFor();
  const numbers = async () => (await log.locator("p > span:last-child").allTextContents()).map(Number).filter(Boolean);
  const [tail] = await Promise.all([page.waitForResponse(/\/output$/), page.reload()]);
  assert.equal(tail.headers()["content-encoding"], "gzip");
  await log.getByText("2700", { exact: true }).waitFor();
  assert((await numbers()).length <= 400, "the first view has only the last lines");
  await page.getByRole("button", { name: "Earlier lines" }).click();
  await log.getByText("2000", { exact: true }).waitFor();
  assert.deepEqual((await numbers()).filter((number, at, all) => at > 0 && number !== all[at - 1] + 1), []);
  await page.reload();
  await log.getByText("2700", { exact: true }).waitFor();
  run("run", "--", "touch", `${state}/go`);
  await log.getByText("10000", { exact: true }).waitFor();
  const [oldest] = await numbers();
  await page.getByRole("button", { name: "Earlier lines" }).click();
  await log.getByText(String(oldest - 1), { exact: true }).waitFor();
  assert.deepEqual((await numbers()).filter((number, at, all) => at > 0 && number !== all[at - 1] + 1), []);

  // A used login link says so, and a new one works in the same tab.
  const link = run("dashboard");
  const [one, other] = await Promise.all([0, 1].map(async () => (await page.context().browser().newContext()).newPage()));
  await one.goto(link);
  await one.getByRole("button", { name: "Log out" }).waitFor();
  await other.goto(link);
  await other.getByText("This login link has expired or was already used.").waitFor();
  await other.goto(run("dashboard"));
  await other.getByRole("button", { name: "Log out" }).waitFor();
  assert.doesNotMatch(other.url(), /fft_/);
  await Promise.all([one, other].map((each) => each.context().close()));
}

/** Suspend, Priority, Resume and Hold. */
async function steering(page, run, address) {
  const script = 'until [ -e "$FIREFLY_CONTROL/suspend" ]; do sleep 0.1; done; exit 85';
  const job = run("job", "submit", "--name", "steered", "--suspendable", "--preempt-signal", "none", "--", "sh", "-c", script);
  const click = async (name, state) => {
    await page.getByRole("button", { name }).click();
    await page.locator(`.title .${state}`).waitFor();
    assert.equal(run.json("job", "status", job).state, state);
  };
  await page.goto(`${address}/jobs/${job}`);
  await click("Suspend", "held");
  await page.getByRole("button", { name: "Priority …" }).click();
  await page.getByLabel("Priority (higher runs first)").fill("7");
  await page.getByLabel("Reason").fill("not urgent");
  await Promise.all([page.waitForResponse(/priority$/), page.keyboard.press("Enter")]);
  assert.deepEqual([run.json("job", "status", job).priority, run.json("audit", job)[0].detail], [7, "7: not urgent"]);
  const blocker = run("job", "submit", "-n", "2", "--exclusive", "--", "sleep", "600");
  await click("Resume", "pending");
  await click("Hold", "held");
  run("job", "stop", "--wait", job, blocker);
}

/** Cordon, Drain and Uncordon, on a phone. */
async function draining(page, run, address) {
  const desktop = page.viewportSize();
  await page.setViewportSize({ width: 390, height: 844 });
  await page.goto(`${address}/nodes`);
  const state = () => run.json("node", "ls")[1].state;
  for (const action of ["Cordon", "Drain"]) {
    await page.getByRole("button", { name: "Cordon or drain … n2" }).click();
    const [dialog, cancel] = await Promise.all([page.getByRole("dialog"), page.getByRole("button", { name: "Cancel", exact: true })].map((it) => it.boundingBox()));
    assert(dialog.x >= 0 && cancel.x >= dialog.x && cancel.x + cancel.width <= 390 && cancel.y + cancel.height <= 844, "Cancel is cut off");
    await page.getByLabel(`${action}:`).check();
    await page.getByRole("button", { name: "Apply" }).click();
    const uncordon = page.getByRole("button", { name: "Uncordon: n2" });
    await uncordon.waitFor();
    assert.deepEqual([state(), run.json("audit", "n2")[0].did], ["cordoned", action.toLowerCase()]);
    await uncordon.click();
    await uncordon.waitFor({ state: "detached" });
    assert.equal(state(), "ready");
  }
  await page.setViewportSize(desktop);
}

/** A search shows a match far into a line, and counts new matches. */
async function searching(page, run, address, state) {
  const script = `printf '%09000d needle %09000d\\n' 0 0; until [ -e ${state}/more ]; do sleep 0.1; done; echo needle`;
  const job = run("job", "submit", "--", "sh", "-c", script);
  await page.goto(`${address}/jobs/${job}`);
  await page.getByLabel("Search the output").fill("NEEDLE");
  await page.getByRole("log").locator("mark").waitFor();
  await page.getByText("1 line found").waitFor();
  writeFileSync(`${state}/more`, "");
  await page.getByText("2 lines found").waitFor();
  run("job", "wait", job);
}
