// Browser tests that the pages show the figures of the commands.

import assert from "node:assert/strict";
import { fact, rows, seconds } from "./shown.mjs";

const near = (shown, expected, tolerance, what) => assert(Math.abs(shown - expected) <= tolerance, `${what} is ${shown}, not ${expected}`);

/** Runs on an idle cluster on which other tests have left jobs. */
export async function figures(page, run) {
  const visit = (path) => page.goto(new URL(path, page.url()).href);
  await ongoingHang(page, run, visit);
  run("job", "wait", run("job", "submit", "--name", "serial", "--array", "3%1", "--", "sleep", "1.5"));
  for (const compare of [jobs, usage, goodput, nodes, audit]) await compare(page, run, visit);
}

async function ongoingHang(page, run, visit) {
  const script = 'for step in 1 2 3; do sleep 0.2; echo "step $step" >"$FIREFLY_CONTROL/say"; done; kill -STOP $$';
  const job = run("job", "submit", "--name", "stuck", "--grace=0", "--hang-timeout", "5s", "--", "sh", "-c", script);
  await visit(`/jobs/${job}`);
  await fact(page, "Lost time").waitFor({ timeout: 60_000 });
  await page.waitForTimeout(8000);
  await page.reload();
  const shown = seconds(await fact(page, "Lost time").innerText());
  const { incidents: [hang], goodput: { hang_ms: hangMs } } = run.json("job", "status", job);
  near(shown, (Date.now() - hang.began_unix_ms) / 1000, 4, "the lost time");
  near(shown, hang.lost_ms / 1000, 4, "the lost time");
  // Goodput leaves the last 5 s before the latest report undecided.
  near(shown, hangMs / 1000, 10, "the lost time");
  run("job", "stop", "--wait", job);
}

async function jobs(page, run, visit) {
  await visit("/jobs?state=all");
  const shown = await rows(page, "Jobs");
  const [header, , ...lines] = run("job", "ls", "--all").split("\n");
  const cell = (line, title, next) => line.slice(header.indexOf(title), header.indexOf(next)).trim();
  assert.deepEqual(shown.map((row) => row.job), lines.map((line) => cell(line, "job", "name")).reverse());
  for (const [at, line] of lines.reverse().entries()) {
    const row = shown[at];
    assert(row.state.startsWith(cell(line, "state", "ranks")), `${row.state} is not the state in ${line}`);
    assert.deepEqual([row.user, row.nodes], [cell(line, "user", "ran "), cell(line, "ranks", "priority").split("x")[0]]);
    near(seconds(row["run time"]), seconds(cell(line, " ran ", "restarts")), 1, `the run time of ${row.job}`);
  }
  await visit(`/jobs?state=all&find=${shown[0].job.replace(/\[.*/, "[1]")}`);
  assert.deepEqual((await rows(page, "Jobs")).map((row) => row.job), [shown[0].job]);
  await visit("/jobs?find=serial");
  await page.getByRole("link", { name: "Show the others." }).click();
  assert.equal((await rows(page, "Jobs"))[0].job, shown[0].job);
  await visit("/");
  await page.getByRole("link", { name: new RegExp(`^${run.json("job", "ls", "--all").length}\\s*finished`) }).waitFor();
}

async function usage(page, run, visit) {
  await visit("/accounts");
  const [shown, accounts] = [await rows(page, "Usage"), run.json("job", "acct")];
  assert.deepEqual(shown.map((row) => row.user), [...accounts.map((account) => account.user), "total"]);
  for (const column of ["GPU hours", "core hours", "rank hours", "node hours"]) {
    const hours = accounts.map((account) => account[column.toLowerCase().replace(" ", "_")]);
    hours.push(hours.reduce((sum, each) => sum + each));
    // The page rounds to two digits.
    hours.forEach((expected, at) => near(Number(shown[at][column]), expected, expected / 20, `${column} of ${shown[at].user}`));
  }
}

async function goodput(page, run, visit) {
  const { goodput: times } = run.json("job", "status", "stuck");
  await visit("/jobs/stuck?tab=goodput");
  const hangs = (await rows(page, "Allocated time")).find((row) => row.part === "hangs");
  near(seconds(hangs.time), times.hang_ms / 1000, 0.5, "the time of hangs");
  near(parseFloat(hangs.share), (100 * times.hang_ms) / times.allocated_ms, 0.05, "the share of hangs");
  await visit("/goodput");
  const [[shown], [loss]] = [await rows(page, "Losses by user"), run.json("job", "losses", "--by", "user")];
  assert.equal(shown.user, loss.user);
  near(Number(shown["rank hours"]), loss.rank_hours, loss.rank_hours / 20, "the lost rank hours");
}

async function nodes(page, run, visit) {
  run("job", "wait", "--running", run("job", "submit", "--name", "occupant", "--", "sleep", "600"));
  await visit("/nodes");
  assert.deepEqual(
    (await rows(page, "Nodes")).map((row) => [row.node, row.state.replace(/busy|idle/, "ready"), row["slots allocated"]]),
    run.json("node", "ls").map((node) => [node.node, node.state, `${node.slots_used} / ${node.slots}`]));
  run("job", "stop", "--wait", "occupant");
}

async function audit(page, run, visit) {
  await visit("/audit");
  const shown = (await rows(page, "Audit entries")).slice(0, 20).map((row) => [row.action, row.target, row.details]);
  assert.deepEqual(shown, run.json("audit").slice(0, 20).map((act) => [act.did, act.to, act.detail]));
}
