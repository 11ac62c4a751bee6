//! Job arrays, which users handle as a unit.

use firefly_tests::{Cluster, eventually};
use serde_json::Value;

fn json(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.ff(&[&["--json"], args].concat()).ok()).expect("JSON")
}

#[test]
fn an_array_is_awaited_listed_read_and_stopped_as_a_unit() {
    let cluster = Cluster::start();
    let ff = |args: &[&str]| cluster.ff(args).ok();
    let parts = cluster.dir().join("parts");
    std::fs::create_dir(&parts).unwrap();
    let parts = parts.to_str().unwrap();
    // The most common pipeline: a job that depends on the whole array.
    let part = format!(
        "until [ -e {parts}/../go$FIREFLY_ARRAY_INDEX ]; do sleep 0.05; done; \
         echo part $FIREFLY_ARRAY_INDEX; touch {parts}/$FIREFLY_ARRAY_INDEX"
    );
    let prep = ["run", "-d", "--name", "prep", "--array", "0-4:2%2", "--", "sh", "-c", &part];
    assert_eq!(ff(&prep), "j1\n");
    assert_eq!(ff(&["run", "-d", "--name", "merge", "--after", "prep", "--", "ls", parts]), "j4\n");
    let go = |number: u32| std::fs::write(cluster.dir().join(format!("go{number}")), "").unwrap();
    let state = |job: &str| json(&cluster, &["job", "status", job])["state"].clone();
    go(0);
    eventually("the first part ends", || state("j1[0]") == "succeeded" && state("j1[2]") == "running");
    assert_eq!((state("j1"), state("merge")), ("running".into(), "pending".into()));
    let why = json(&cluster, &["job", "why", "merge"]);
    assert!(why["why"].to_string().contains("1 of 3 have ended"), "{why:#}");
    // The table has one line per array. `--json` keeps one object per job.
    let shown = ff(&["job", "ls"]);
    assert!(shown.contains("j1[0-4:2%2]") && shown.contains("1 succeeded"), "{shown}");
    assert_eq!(shown.matches("prep").count(), 1, "{shown}");
    let listed = json(&cluster, &["job", "ls"]);
    assert_eq!((&listed[2]["job"], &listed[2]["array"]["label"]), (&"j3".into(), &"j1[4]".into()));
    go(2);
    go(4);
    eventually("all is merged", || state("merge") == "succeeded");
    let lines = |job: &str| -> Vec<String> {
        let log = ff(&["job", "logs", job]);
        log.lines().map(str::to_owned).collect()
    };
    assert_eq!(lines("merge"), ["0", "2", "4"]);
    assert_eq!(lines("prep"), ["[0] part 0", "[2] part 2", "[4] part 4"]);
    assert_eq!(lines("j1[2]"), ["part 2"]);
    // Accounting for the array, and for one of its jobs.
    let hours = |job: &str| {
        let accounts = json(&cluster, &["job", "acct", "--by", "job", "--job", job]);
        assert_eq!(accounts.as_array().map(Vec::len), Some(1), "{accounts:#}");
        assert_eq!(accounts[0]["job"], "j1");
        accounts[0]["rank_hours"].as_f64().unwrap()
    };
    assert!(hours("prep") > hours("j1[2]"));

    // Held, resumed in part, and stopped.
    assert_eq!(ff(&["job", "submit", "--hold", "--array", "3", "--", "sleep", "600"]), "j5\n");
    ff(&["job", "resume", "j5[1-2]"]);
    eventually("two run", || state("j5[1-2]") == "running" && state("j5[2]") == "running");
    assert_eq!(state("j5[0]"), "held");
    assert_eq!(ff(&["job", "stop", "--wait", "j5[1]"]), "j5[1] stopped\n");
    assert_eq!(ff(&["job", "stop", "--wait", "j5"]), "j5[0-2] 3 stopped\n");
    cluster.ff(&["job", "status", "j5[7]"]).fails(1, "its indices are 0-2");
    // The error names the failed indices, and a dependent job fails too.
    let fails = ["run", "--array", "3", "--", "sh", "-c", "exit $FIREFLY_ARRAY_INDEX"];
    cluster.ff(&fails).fails(1, "2 of 3 failed: 1-2");
    cluster.ff(&["run", "--after", "j8", "--", "true"]).fails(1, "without success");
    ff(&["run", "--after", "j1[0-4:2]", "--after", "j8[0-2:2]:end", "--", "true"]);
    // A rerun keeps the array indices.
    for (again, printed) in [("j1[2]", &["part 2"][..]), ("j1", &["[0] part 0", "[2] part 2", "[4] part 4"])]
    {
        let new = ff(&["job", "rerun", again]);
        eventually("the rerun succeeds", || state(new.trim()) == "succeeded");
        assert_eq!(lines(new.trim()), printed);
    }
}
