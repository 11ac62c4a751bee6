//! Wait times compared with EASY backfill on many small clusters. It prints one line per cluster,
//! policy and job size, and then a summary. The 99th percentile of few jobs is noisy, so each
//! cluster can run with several seeds. The first policy also runs a second time with different
//! faults, which shows the noise level.
//! `cargo bench --workspace --bench waits -- [--mixes rsc,acme,philly] [--habits
//! saving,rigid,silent,anonymous,bursts,saving-bursts] [--loads 0.9,1.5] [--nodes 24,100] [--seeds
//! 1] [--days 10] [--policies easy,ours] [--openb DIR]`
//! `SITE` may hold a policy as JSON, to compare other rules.

use scheduler_core::Policy;
use scheduler_sim::{
    Cluster, FaultRate, Habit, Load, Mix, Named, Plan, PolicyReport, Size, Task, Watch, generate,
    read_openb_jobs, read_openb_nodes, simulate,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;

/// Added to a seed to get independent faults.
const OTHER_FAULTS: u64 = 1_000_000;

/// Differences of under a minute are insignificant.
const MINUTE_S: f64 = 60.0;

fn list<T>(args: &[String], name: &str, default: &str, read: impl Fn(&str) -> Option<T>) -> Vec<T> {
    let at = args.iter().position(|a| a == name);
    let text = at.and_then(|at| args.get(at + 1)).map_or(default, String::as_str);
    text.split(',').map(|t| read(t).unwrap_or_else(|| panic!("{name}: there is no {t:?}"))).collect()
}

/// One cluster and job size. For each seed, the log ratios of the 99th percentile and the mean wait
/// to those of the first policy.
#[derive(Default)]
struct Case {
    second: Vec<[f64; 2]>,
    /// The first policy again, with different node failures.
    again: Vec<[f64; 2]>,
}

/// By habit, cluster and job size.
type Cases = BTreeMap<(String, String, Size), Case>;

fn compare(site: &str, habit: &str, plan: &Plan, policies: &[Named], cases: &mut Cases) {
    let run = |policy: Named, plan: &Plan| {
        let watch = Watch { hour: &|| (), stop: &AtomicBool::new(false) };
        simulate(plan, policy, watch).unwrap_or_else(|e| panic!("{site}: {e}"))
    };
    let shown = |policy: &Named| {
        let report = run(*policy, plan);
        show(site, plan.seed, &report);
        report
    };
    let reports: Vec<PolicyReport> = policies.iter().map(shown).collect();
    let [first, second] = reports.as_slice() else { return };
    let again = run(first.policy, &Plan { seed: plan.seed + OTHER_FAULTS, ..plan.clone() });
    for (size, a) in first.sizes.iter().filter(|(_, s)| s.jobs >= 30) {
        let by = |b: f64, a: f64| ((b + MINUTE_S) / (a + MINUTE_S)).ln();
        let pair = |b: &PolicyReport| {
            let b = b.sizes.get(size)?.wait_s;
            Some([by(b.p99, a.wait_s.p99), by(b.mean, a.wait_s.mean)])
        };
        let case = cases.entry((habit.to_owned(), site.to_owned(), *size)).or_default();
        case.second.extend(pair(second));
        case.again.extend(pair(&again));
    }
}

fn mean(of: impl ExactSizeIterator<Item = f64>) -> f64 {
    let n = of.len() as f64;
    of.sum::<f64>() / n
}

/// The mean over seeds, and the half-width of its 95 % Student's t interval. A single seed gives no
/// interval.
fn estimate(of: &[[f64; 2]], which: usize) -> (f64, f64) {
    const STUDENT: [f64; 10] = [0.0, 12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26];
    let estimate = mean(of.iter().map(|x| x[which]));
    let squares: f64 = of.iter().map(|x| (x[which] - estimate).powi(2)).sum();
    let n = of.len();
    let error = (squares / (n * n.saturating_sub(1).max(1)) as f64).sqrt();
    (estimate, STUDENT[n.clamp(1, STUDENT.len()) - 1] * error)
}

/// Whether the 99th percentile is significantly longer than the first policy's.
fn longer(of: &[[f64; 2]]) -> bool {
    let (estimate, margin) = estimate(of, 0);
    estimate - margin > 1.02_f64.ln()
}

fn show(site: &str, seed: u64, r: &PolicyReport) {
    for (size, s) in &r.sizes {
        println!(
            "{site} {seed} {:?} {size:?} {} {:.0} {:.0} {:.4} {:.4} {} {:.2}",
            r.policy,
            s.jobs,
            s.wait_s.mean,
            s.wait_s.p99,
            r.gpu_occupancy,
            r.goodput,
            r.suspensions,
            r.speed.map_or(0.0, |s| s.wall_s)
        );
    }
}

fn plan(cluster: Cluster, tasks: Vec<Task>, seed: u64, days: f64, warm_up: f64, site: &Policy) -> Plan {
    Plan {
        cluster,
        tasks,
        faults: FaultRate::NOMINAL,
        site: site.clone(),
        seed,
        warm_up_days: days * warm_up,
        window_days: days * (1.0 - warm_up),
        about: Vec::new(),
    }
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let habit = |name: &str| serde_json::from_value::<Habit>(name.into()).ok();
    let mixes = list(&args, "--mixes", "rsc,acme,philly", |t| t.parse::<Mix>().ok());
    let habits = list(&args, "--habits", "saving,rigid,silent,anonymous,bursts,saving-bursts", habit);
    let loads = list(&args, "--loads", "0.9,1.5", |t| t.parse::<f64>().ok());
    let sizes = list(&args, "--nodes", "24,100", |t| t.parse::<u32>().ok());
    let seeds = list(&args, "--seeds", "1", |t| t.parse::<u64>().ok());
    let days = list(&args, "--days", "10", |t| t.parse::<f64>().ok())[0];
    let policies = list(&args, "--policies", "easy,ours", |t| t.parse::<Named>().ok());
    let site = std::env::var("SITE").map_or_else(
        |_| Policy::default(),
        |text| serde_json::from_str(&text).unwrap_or_else(|e| panic!("SITE: {e}")),
    );
    let mut cases = Cases::new();
    println!("mix habit load nodes seed policy size jobs mean_s p99_s held useful suspensions wall_s");
    if let Some(dir) = args.iter().position(|a| a == "--openb").and_then(|at| args.get(at + 1)) {
        let open = |name: &str| {
            std::fs::File::open(format!("{dir}/{name}")).unwrap_or_else(|e| panic!("{dir}/{name}: {e}"))
        };
        for (load, seed) in loads.iter().flat_map(|load| seeds.iter().map(move |seed| (load, seed))) {
            let cluster = read_openb_nodes(open("openb_nodes.csv"), "openb_nodes.csv")
                .unwrap_or_else(|e| panic!("{e}"));
            let tasks =
                read_openb_jobs(open("openb_pods.csv"), "openb_pods.csv", &cluster, *load, 4.0, *seed);
            let tasks = tasks.unwrap_or_else(|e| panic!("{e}"));
            let name = format!("openb saving {load} {}", cluster.machines.len());
            compare(&name, "openb", &plan(cluster, tasks, *seed, 4.0, 0.25, &site), &policies, &mut cases);
        }
    } else {
        for (mix, habit) in mixes.iter().flat_map(|mix| habits.iter().map(move |habit| (mix, habit))) {
            for (load, nodes) in loads.iter().flat_map(|load| sizes.iter().map(move |nodes| (load, nodes))) {
                for seed in &seeds {
                    let cluster = Cluster::uniform(*nodes, 1);
                    let tasks = habit.of(generate(&cluster, *mix, Load { offered: *load, days }, *seed));
                    let name = format!("{mix:?} {habit:?} {load} {nodes}");
                    let plan = plan(cluster, tasks, *seed, days, 0.2, &site);
                    compare(&name, &format!("{habit:?}"), &plan, &policies, &mut cases);
                }
            }
        }
    }
    summarize(&cases);
}

fn summarize(cases: &Cases) {
    for ((_, site, size), case) in cases {
        let ((p99, margin), (mean, _)) = (estimate(&case.second, 0), estimate(&case.second, 1));
        println!(
            "{site:26} {:18} 99th percentile {:.2} of the first's ({:.2} to {:.2}), mean {:.2}{}",
            size.label(),
            p99.exp(),
            (p99 - margin).exp(),
            (p99 + margin).exp(),
            mean.exp(),
            if longer(&case.second) { ", longer" } else { "" }
        );
    }
    let habits: BTreeSet<&String> = cases.keys().map(|(habit, ..)| habit).collect();
    for habit in habits {
        let of: Vec<&Case> = cases.iter().filter(|((h, ..), _)| h == habit).map(|(_, case)| case).collect();
        let all = |which| mean(of.iter().map(|case| estimate(&case.second, which).0)).exp();
        let count = |runs: fn(&Case) -> &[[f64; 2]]| of.iter().filter(|case| longer(runs(case))).count();
        println!(
            "{habit:13} 99th percentile {:.2} of the first's, mean {:.2}; longer in {} of {} cases, and the first itself, with other faults, in {}",
            all(0),
            all(1),
            count(|case| &case.second),
            of.len(),
            count(|case| &case.again)
        );
    }
}
