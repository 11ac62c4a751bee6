//! What a simulation promises: the same arguments give the same report, nothing gets lost, a run that
//! is stopped reports what it has.

use scheduler_core::{GroupPolicy, Policy, Preset};
use scheduler_sim::{
    Cluster, FaultRate, Habit, Load, Mix, Named, Plan, PolicyReport, Report, Size, Use, Watch, compare,
    figures, generate, page, read_sacct_jobs, simulate,
};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

fn plan(seed: u64) -> Plan {
    let cluster = Cluster::uniform(60, 2);
    let tasks = generate(&cluster, Mix::Rsc, Load { offered: 1.2, days: 2.0 }, seed);
    let group = GroupPolicy { nodes: 0, standbys: 1 };
    Plan {
        cluster,
        tasks,
        // Many: two days of 60 nodes must see every kind.
        faults: FaultRate(400.0),
        site: Policy { groups: [(String::new(), group)].into(), ..Policy::default() },
        seed,
        warm_up_days: 0.5,
        window_days: 1.5,
        about: vec![("workload".into(), "a <test>".into())],
    }
}

fn run(plan: &Plan, threads: usize) -> Report {
    let watch = Watch { hour: &|| (), stop: &AtomicBool::new(false) };
    let mut report = compare(plan, &Named::ALL, threads, watch).unwrap();
    report.policies.iter_mut().for_each(|p| p.speed = None);
    report
}

/// Jobs by size.
fn sizes(p: &PolicyReport) -> Vec<(Size, u64)> {
    p.sizes.iter().map(|(size, s)| (*size, s.jobs)).collect()
}

#[test]
fn the_same_seed_gives_the_same_report_and_nothing_gets_lost() {
    let (first, again) = (run(&plan(1), 1), run(&plan(1), 2));
    assert_eq!(page(&first), page(&again));
    assert_eq!(first, again);
    let second = run(&plan(2), 2);
    assert_ne!(first, second);
    for (seed, report) in [(1, first), (2, second)] {
        let plan = plan(seed);
        let mut suspensions = 0;
        for p in &report.policies {
            let (j, what) = (p.jobs, format!("seed {seed}, {:?}: {:?}", p.policy, p.jobs));
            // Every job is somewhere, and only there.
            assert_eq!(j.submitted + j.refused, plan.tasks.len() as u64, "{what}");
            let places = j.succeeded + j.failed + j.stopped + j.running + j.waiting;
            assert_eq!(places, j.submitted, "{what}");
            assert!(j.succeeded > 0 && j.failed > 0 && j.stopped > 0, "{what}");
            // `compare` fails if the two books disagree; here their parts make up the whole.
            let uses: f64 = p.uses.values().sum();
            assert!((uses - p.gpu_occupancy).abs() < 1e-9, "{what}");
            assert!(p.gpu_occupancy + p.out_of_service <= 1.0 + 1e-9, "{what}");
            assert!((p.goodput - p.uses[&Use::Useful]).abs() < 1e-12 && p.goodput > 0.2, "{what}");
            assert!(p.interruptions > 0, "{what}");
            suspensions += p.suspensions;
            assert_eq!(sizes(p), sizes(&report.policies[0]), "{what}: not the same jobs");
        }
        assert!(suspensions > 0, "seed {seed}: nobody ever gave way");
    }
}

#[test]
fn jobs_larger_than_the_cluster_are_refused_and_named() {
    let mut plan = plan(1);
    plan.tasks.truncate(50);
    plan.tasks[7].nodes = 61;
    let report = run(&plan, 2);
    for p in &report.policies {
        assert_eq!((p.jobs.refused, p.jobs.submitted), (1, 49), "{:?}", p.policy);
        let why = p.first_refusal.as_deref().unwrap();
        assert!(why.contains("requests 61 nodes") && why.contains("has only 60:"), "{why}");
    }
}

#[test]
fn a_stopped_run_reports_what_it_has() {
    let (stop, hours) = (AtomicBool::new(false), AtomicU64::new(0));
    let hour = || {
        // In the second policy's run, eight hours into its window.
        if hours.fetch_add(1, Ordering::Relaxed) + 1 == 48 + 20 {
            stop.store(true, Ordering::Relaxed);
        }
    };
    let report = compare(&plan(1), &Named::ALL, 1, Watch { hour: &hour, stop: &stop }).unwrap();
    let days: Vec<f64> = report.policies.iter().map(|p| p.measured_days).collect();
    assert_eq!(days.len(), 2, "policies that had not begun are left out");
    assert!((days[0] - 1.5).abs() < 1e-9 && (days[1] - 8.0 / 24.0).abs() < 1e-9, "{days:?}");
    assert!(report.policies[1].gpu_occupancy > 0.3, "{}", report.policies[1].gpu_occupancy);
    assert!(page(&report).contains("stopped early"));
}

#[test]
fn the_page_needs_nothing_else() {
    let report = run(&plan(1), 2);
    let page = page(&report);
    assert!(page.contains("a &lt;test&gt;"), "text is escaped");
    let links = ["http://", "https://", "src=", "href=", "url(", "@import"];
    let page = page.replace("http://www.w3.org/2000/svg", "");
    assert!(links.iter().all(|link| !page.contains(link)));
    assert!(!page.contains("NaN") && !page.contains("inf"));
    for figure in figures(&report) {
        assert!(figure.svg.starts_with("<svg") && figure.svg.len() < 100_000, "{}", figure.name);
    }
}

/// 99th percentiles of all waits by size, added up over small sites on which nobody can give way.
fn longest_waits(policy: Named) -> std::collections::BTreeMap<Size, f64> {
    let mut sums = std::collections::BTreeMap::new();
    for (mix, load, habit) in [
        (Mix::Rsc, 0.9, Habit::Rigid),
        (Mix::Rsc, 1.2, Habit::Rigid),
        (Mix::Acme, 1.2, Habit::Bursts),
        (Mix::Philly, 1.5, Habit::Anonymous),
    ] {
        for seed in 1..=3 {
            let cluster = Cluster::uniform(24, 1);
            let tasks = habit.of(generate(&cluster, mix, Load { offered: load, days: 10.0 }, seed));
            let plan = Plan {
                cluster,
                tasks,
                faults: FaultRate::NOMINAL,
                site: Policy::default(),
                seed,
                warm_up_days: 2.0,
                window_days: 8.0,
                about: Vec::new(),
            };
            let watch = Watch { hour: &|| (), stop: &AtomicBool::new(false) };
            for (size, report) in simulate(&plan, policy, watch).unwrap().sizes {
                *sums.entry(size).or_default() += report.wait_s.p99;
            }
        }
    }
    sums
}

/// The limits are the results, on the same workloads, of EASY backfill that keeps its first reservation. The preset
/// `easy` recomputes the reservation, and has shorter tails than the default for some sizes.
#[test]
fn tails_stay_below_those_of_easy_with_a_fixed_reservation() {
    let ours = longest_waits(Named::Ours);
    for (size, limit) in [
        (Size::Gpu, 277_941.0),
        (Size::Part, 632_780.0),
        (Size::Node, 1_719_809.0),
        (Size::Small, 2_455_024.0),
        (Size::Medium, 4_540_621.0),
    ] {
        assert!(ours[&size] <= limit, "{size:?}: {:.0} s, limit {limit:.0} s", ours[&size]);
    }
}

#[test]
fn presets_are_compared_on_a_sacct_export() {
    // On two nodes, job 2 needs both and waits for job 1. Only backfill lets job 3 start at once.
    let export = "\
JobID|User|Submit|Elapsed|Timelimit|State|AllocTRES
1|ann|2025-01-01T00:00:00|04:00:00|05:00:00|COMPLETED|cpu=8,gres/gpu=8,mem=8G,node=1
2|bob|2025-01-01T00:01:00|01:00:00|02:00:00|COMPLETED|cpu=16,gres/gpu=16,mem=16G,node=2
3|eve|2025-01-01T00:02:00|00:30:00|01:00:00|COMPLETED|cpu=1,gres/gpu=1,mem=1G,node=1
";
    let cluster = Cluster::uniform(2, 1);
    let tasks = read_sacct_jobs(export.as_bytes(), "jobs.txt", &cluster, false).unwrap();
    let (faults, site) = (FaultRate(0.0), Policy::default());
    let plan = Plan { cluster, tasks, faults, site, warm_up_days: 0.0, ..plan(1) };
    let watch = Watch { hour: &|| (), stop: &AtomicBool::new(false) };
    for preset in Preset::ALL {
        let report = simulate(&plan, preset.name().parse().unwrap(), watch).unwrap();
        let hours = |size| (report.sizes[&size].wait_s.mean / 3_600.0).round() as u64;
        let small_job = if preset == Preset::Fifo { 5 } else { 0 };
        assert_eq!((report.jobs.succeeded, hours(Size::Small), hours(Size::Gpu)), (3, 4, small_job));
        // A site selects the same rules under the same name.
        let site: Policy = serde_json::from_value(serde_json::json!({"preset": preset.name()})).unwrap();
        assert_eq!(site.resolved(), report.policy.on(&Policy::default()));
    }
    assert!(serde_json::to_value(Policy::default()).unwrap().get("preset").is_none());
}

#[test]
fn jobs_without_a_group_need_a_node_without_one() {
    let mut plan = plan(1);
    plan.cluster.machines[1..].iter_mut().for_each(|machine| machine.group = "h100".into());
    assert!(plan.measured_jobs().is_ok());
    plan.cluster.machines[0].group = "a100".into();
    assert!(plan.measured_jobs().unwrap_err().contains("give each job a `group`"));
    plan.tasks.iter_mut().for_each(|task| task.group = "h100".into());
    assert!(plan.measured_jobs().is_ok());
}
