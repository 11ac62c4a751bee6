// Browser tests of HTTPS, and of a failover of the scheduler.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { rows } from "./shown.mjs";

/** Runs on a cluster with three schedulers. `open` makes a page in a new context with these options. */
export async function failover(open, run, state) {
  const token = run("token", "create", "root", "--role", "admin");
  const submit = (name, script) => run("job", "submit", "-n", "2", "--exclusive", "-t", "1h", "--name", name, "--", "sh", "-c", script);
  submit("ticks", '[ "$RANK" = 0 ] || exec sleep 3600; i=0; while sleep 0.2; do i=$((i+1)); echo tick $i; done');
  for (const name of ["A", "B", "C"]) submit(name, "true");
  run("job", "priority", "C", "--rank=-1");

  // The certificate is self-signed, so a browser accepts it only when told to.
  const link = new URL(run("dashboard").replace("http:", "https:"));
  await assert.rejects((await open({})).goto(link.origin), /ERR_CERT_AUTHORITY_INVALID/);
  const page = await open({ ignoreHTTPSErrors: true });
  assert.equal((await (await page.goto(link.href)).securityDetails()).protocol, "TLS 1.3");
  await page.getByRole("link", { name: "Queue", exact: true }).click();
  const queue = async () => (await rows(page, "Queue of nodes without a group")).map((row) => row.position + row.name);
  assert.deepEqual(await queue(), ["1C", "2A", "3B"]);
  await page.goto(`${link.origin}/jobs/ticks`);
  await page.getByRole("log").getByText("tick 5", { exact: true }).waitFor();

  // Without its supervisor, the leader stays down until another scheduler has taken over.
  const { id } = run.json("status").members.find((member) => member.role === "scheduler" && member.leader);
  for (const name of ["supervisor", id === 1 ? "scheduler" : `scheduler-${id}`]) {
    process.kill(JSON.parse(readFileSync(join(state, "run", `${name}.json`))).pid, "SIGKILL");
  }
  await page.getByText("The scheduler is not responding").waitFor();
  run("job", "hold", "B");
  run("up");

  // The link leads to the same job. The session belongs to the old address, so the user logs in again.
  await page.getByRole("link", { name: "Open the leader's web UI." }).click({ timeout: 60_000 });
  await page.getByLabel("Your token").fill(token);
  await page.keyboard.press("Enter");
  await page.locator(".title .running").waitFor();
  assert.notEqual(new URL(page.url()).port, link.port);
  const last = Number(run("job", "logs", "ticks").match(/tick \d+/g).at(-1).slice(5));
  await page.getByRole("log").getByText(`tick ${last + 5}`, { exact: true }).waitFor();
  assert.equal(await page.getByText("The scheduler is not responding").count(), 0);
  await page.getByRole("link", { name: "Queue", exact: true }).click();
  assert.deepEqual(await queue(), ["1C", "2A"]);
}
