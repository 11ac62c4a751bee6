// Browser tests that the page and the commands predict the order in which jobs then start.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { rows } from "./shown.mjs";

/** Runs on an idle cluster with two nodes. */
export async function order(page, run, state) {
  const address = new URL(page.url()).origin;
  const bob = run.as(run("token", "create", "bob", "--uid", `${process.getuid()}:${process.getgid()}`));
  const release = join(state, "release");
  const submit = (user, name, script) => user("job", "submit", "-n", "2", "--exclusive", "-t", "10m", "--name", name, "--", "sh", "-c", script);
  run("job", "wait", "--running", submit(run, "blocker", `until [ -e ${release} ]; do sleep 0.1; done`));
  const ids = Object.fromEntries([[run, "A"], [bob, "X"], [run, "B"], [run, "C"], [bob, "Y"]].map(([user, name]) => [name, submit(user, name, "true")]));

  await page.goto(`${address}/queue`);
  for (const expected of ["AXCBY", "CXABY"]) {
    await page.getByRole("button", { name: `Move C (${ids.C}) up` }).click();
    await page.waitForFunction((names) => [...document.querySelectorAll("tbody .name")].map((cell) => cell.textContent).join("") === names, expected);
  }
  // Bob's jobs exchange their places, and the other user's stay.
  bob("job", "priority", "Y", "--rank=-1");
  const expected = [..."CYABX"];
  await page.reload();
  const queue = await rows(page, "Queue of nodes without a group");
  assert.deepEqual(queue.map((row) => [row.position, row.name]), expected.map((name, at) => [String(at + 1), name]));

  const listed = run.json("job", "ls").filter((job) => job.queue_position).sort((a, b) => a.queue_position - b.queue_position);
  assert.deepEqual(listed.map((job) => job.name), expected);
  const starts = await page.locator("tbody time").evaluateAll((times) => times.map((time) => Date.parse(time.dateTime)));
  listed.forEach((job, at) => assert(Math.abs(job.expected_start_unix_ms - starts[at]) < 1000, `${job.name} is expected at ${starts[at]}`));
  assert.match(run("job", "ls"), /\bA +pending .* 3 +nodes of/);
  assert.deepEqual(run("squeue", "--start", "-h", "-o", "%j %S").match(/^\w/gm), expected);
  assert.match(run("job", "why", "C"), /it is next in the queue/);
  assert.match(run("job", "why", "A"), new RegExp(`it is number 3 in the queue, after ${ids.Y}, and starts in 1\\d{3} s`));
  await page.goto(`${address}/jobs/A`);
  await page.getByText("it is number 3 in the queue").waitFor();
  await page.goto(address);
  await page.getByText(`Next in the queue is ${ids.C} `).waitFor();

  writeFileSync(release, "");
  run("job", "wait", ...Object.values(ids));
  const started = (name) => run.json("job", "status", ids[name]).attempts[0].started_unix_ms;
  assert.deepEqual(Object.keys(ids).sort((a, b) => started(a) - started(b)), expected);
}
