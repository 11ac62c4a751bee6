//! Goodput of a script that reports its steps.

use firefly_tests::Cluster;
use serde_json::Value;

/// Saves at step 2, and fails at step 10 in its first attempt.
const TRAINER: &str = r#"
    for step in $(seq $((${FIREFLY_RESUME_STEP:-0} + 1)) 12); do
        sleep 0.05
        echo "step $step" >"$FIREFLY_CONTROL/say"
        if [ "$step" = 2 ]; then echo "saved 2" >"$FIREFLY_CONTROL/say"; fi
        if [ "$step" = 10 ] && [ -z "$FIREFLY_RESUME_STEP" ]; then exit 1; fi
    done"#;

#[test]
fn repeated_steps_are_shown_and_the_parts_add_up_to_the_account() {
    let cluster = Cluster::start();
    let ff = |args: &[&str]| cluster.ff(args).ok();
    let json = |args: &[&str]| serde_json::from_str::<Value>(&ff(&[&["--json"], args].concat())).unwrap();
    ff(&["job", "submit", "--max-restarts", "1", "--", "sh", "-c", TRAINER]);
    ff(&["job", "submit", "--", "true"]);
    ff(&["job", "wait", "j1"]);
    ff(&["job", "wait", "j2"]);

    let log = cluster.ff(&["job", "logs", "j1"]);
    let log = format!("{}{}", log.out, log.err);
    assert!(log.contains("attempt 2 resumed after step 2, and repeats 8 steps"), "{log}");
    assert!(ff(&["job", "status", "j1"]).contains("repeated steps (8)"));
    assert_eq!(json(&["job", "status", "j1"])["counted_restarts"], 1);
    assert!(ff(&["job", "status", "j2"]).contains("goodput   unknown"));
    let job = json(&["job", "status", "j1"]);
    let attempts = [0, 1].map(|index| &job["attempts"][index]["goodput"]);
    assert_eq!(attempts.map(|goodput| goodput["repeated_steps"].as_u64()), [Some(0), Some(8)], "{job:#}");

    let account = &json(&["job", "acct", "--job", "j1"])[0];
    let hours = |value: &Value| value.as_f64().unwrap();
    let parts = account["goodput_rank_hours"].as_object().unwrap();
    for total in [parts.values().map(hours).sum(), hours(&job["goodput"]["allocated_ms"]) / 3.6e6] {
        assert!((total - hours(&account["rank_hours"])).abs() < 1e-9, "{account:#} {job:#}");
    }
    let losses = json(&["job", "losses", "--by", "cause"]);
    let repeated = losses.as_array().unwrap().iter().find(|loss| loss["cause"] == "repeated").unwrap();
    assert_eq!(repeated["rank_hours"], parts["repeated"]);
}
