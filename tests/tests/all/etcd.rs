//! Service discovery and settings in a real etcd, including its failure modes.

use firefly_context::routing;
use firefly_control::Finder;
use firefly_etcd::{EtcdSettings, Server, Site, announce};
use firefly_local::Shape;
use firefly_tests::servers::Etcd;
use firefly_tests::{Cluster, WAIT_TIMEOUT, eventually};
use firefly_types::ClusterId;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const QUOTA_BYTES: u64 = 64 << 20;

fn settings(etcd: &Etcd) -> EtcdSettings {
    EtcdSettings::new(etcd.endpoints())
}

/// The servers registered under a key prefix.
fn servers(etcd: &Etcd, prefix: &str) -> Vec<Server> {
    let found = etcd.try_ctl(&["get", "--prefix", "--print-value-only", prefix]).out;
    found.lines().filter(|line| !line.is_empty()).map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
#[ignore = "slow: make test-all"]
fn slow_the_control_plane_registers_in_etcd_and_survives_its_outages() {
    let shape = Shape { port_base: 0, storage_servers: 1, replication: 1, agents: 1, control: 3 };
    let cluster = Cluster::laid_out(&shape);
    let Some(mut etcd) = Etcd::start(&cluster.dir().join("etcd"), 3, QUOTA_BYTES) else { return };
    let root = format!("/firefly/{}", cluster.local.context().unwrap().cluster.cluster_id);
    let key = |path: &str| format!("{root}/{path}");
    for role in cluster.local.roles().unwrap() {
        cluster.configure(&role, |config| {
            config.etcd = Some(settings(&etcd));
            config.storage.iter_mut().for_each(|it| it.manager = "manager".into());
            config.meta.iter_mut().for_each(|it| it.manager = "manager".into());
            config.agent.iter_mut().for_each(|it| it.scheduler = "scheduler".into());
        });
    }
    cluster.configure_commands(|description| {
        description.etcd = Some(settings(&etcd));
        (description.manager, description.scheduler) = ("manager".into(), "scheduler".into());
    });
    cluster.ff(&["up"]).ok();
    cluster.ff(&["run", "-n", "1", "--", "true"]).ok();

    eventually("every server is registered", || servers(&etcd, &key("servers/")).len() == 9);
    let leader = |role: &str| servers(&etcd, &key(&format!("leaders/{role}/"))).into_iter().next();
    eventually("every leader is registered", || {
        ["manager", "meta", "scheduler"].iter().all(|it| leader(it).is_some())
    });
    let first = leader("manager").unwrap();
    assert_eq!((first.role.as_str(), first.release.as_str()), ("manager", env!("CARGO_PKG_VERSION")));

    let next = (first.member % 3 + 1).to_string();
    cluster.ff(&["store", "transfer-leader", "manager", &next]).ok();
    eventually("the new leader is registered", || {
        leader("manager").is_some_and(|now| now.member.to_string() == next)
    });

    // Valid settings are applied. Invalid ones change nothing and are reported.
    let chunk = || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let mut manager = cluster.local.context().unwrap().manager().await.unwrap();
            routing(&mut manager).await.unwrap().chunk_bytes
        })
    };
    let quantum = || {
        let policy = cluster.ff(&["--json", "job", "policy"]).ok();
        serde_json::from_str::<serde_json::Value>(&policy).unwrap()["quantum_ms"].as_u64().unwrap()
    };
    let put_setting = |name: &str, text: &str| etcd.ctl(&["put", &key(&format!("settings/{name}")), text]);
    put_setting("manager", "chunk_bytes = \"2MiB\"");
    put_setting("policy", "quantum_ms = 70000");
    eventually("the manager applies its settings", || chunk() == 2 << 20);
    eventually("the scheduler applies its policy", || quantum() == 70_000);
    put_setting("manager", "chunk_bytes = \"3MiB\"");
    put_setting("policy", "quantum = 80000");
    let reports = |role: &str, what: &str| leader(role).is_some_and(|it| it.settings.contains(what));
    eventually("the manager reports the invalid setting", || reports("manager", "power of two"));
    eventually("the scheduler reports the invalid setting", || reports("scheduler", "unknown field"));
    assert_eq!((chunk(), quantum()), (2 << 20, 70_000));

    // etcd loses its quorum. Running servers continue, and restarted ones still find each other.
    etcd.down(0);
    etcd.down(1);
    cluster.ff(&["run", "-n", "1", "--", "true"]).ok();
    cluster.ff(&["down"]).ok();
    cluster.ff(&["up"]).ok();
    cluster.ff(&["run", "-n", "1", "--", "true"]).ok();
    assert_eq!((chunk(), quantum()), (2 << 20, 70_000));

    // etcd returns, and its history is compacted.
    etcd.up(0);
    etcd.up(1);
    eventually("every server is registered again", || servers(&etcd, &key("servers/")).len() == 9);
    let status: serde_json::Value = serde_json::from_str(&etcd.ctl(&["get", "x", "-w", "json"])).unwrap();
    etcd.ctl(&["compact", "--physical", &status["header"]["revision"].to_string()]);
    etcd.ctl(&["put", &key("settings/policy"), "quantum_ms = 90000"]);
    eventually("the scheduler applies a policy after a compaction", || quantum() == 90_000);

    // etcd returns empty.
    (0..3).for_each(|i| etcd.down(i));
    (0..3).for_each(|i| etcd.lose(i));
    (0..3).for_each(|i| etcd.up(i));
    eventually("every server is registered in the new etcd", || servers(&etcd, &key("servers/")).len() == 9);
    assert_eq!((chunk(), quantum()), (2 << 20, 90_000));
}

/// Registers a stand-alone server in etcd until the token is cancelled.
fn register(site: &Site, member: u64) -> CancellationToken {
    let stop = CancellationToken::new();
    let server = Server {
        role: "manager".into(),
        member,
        address: format!("host-{member}:7400"),
        release: "1".into(),
        settings: String::new(),
    };
    let (leads, settings) = (watch::channel(member == 1).1, watch::channel(String::new()).1);
    tokio::spawn(announce(site.clone(), server, leads, settings, stop.clone()));
    stop
}

async fn await_lookup(site: &Site, wanted: &str) {
    let started = Instant::now();
    loop {
        let found = match site.find("manager").await {
            Ok(addresses) => addresses.join(" "),
            Err(why) => why,
        };
        if found.contains(wanted) {
            return;
        }
        assert!(started.elapsed() < WAIT_TIMEOUT, "timed out waiting for {wanted:?}; last observed: {found}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn registrations_survive_a_full_etcd_and_new_ones_follow_when_it_has_space() {
    let dir = tempfile::tempdir().unwrap();
    let Some(etcd) = Etcd::start(dir.path(), 1, 2 << 20) else { return };
    let site = Site::new(settings(&etcd), ClusterId(7)).unwrap();
    let _first = register(&site, 1);
    await_lookup(&site, "host-1:7400").await;
    let large = "x".repeat(100_000);
    eventually("etcd is full", || etcd.try_ctl(&["put", "large", &large]).err.contains("space exceeded"));
    let _second = register(&site, 2);
    let leases = etcd.ctl(&["lease", "list"]);
    let (mut previous_ttl, mut renewals) = (i64::MAX, 0);
    // Two renewals span a whole interval, in which the second server tries to register.
    eventually("the first server renews its lease twice", || {
        let lease = etcd.ctl(&["lease", "timetolive", leases.lines().last().unwrap(), "-w", "json"]);
        let ttl = serde_json::from_str::<serde_json::Value>(&lease).unwrap()["ttl"].as_i64().unwrap();
        renewals += u32::from(ttl > previous_ttl);
        previous_ttl = ttl;
        renewals == 2
    });
    assert_eq!(site.find("manager").await.unwrap(), ["host-1:7400"]);
    let status: serde_json::Value = serde_json::from_str(&etcd.ctl(&["get", "x", "-w", "json"])).unwrap();
    etcd.ctl(&["compact", "--physical", &status["header"]["revision"].to_string()]);
    etcd.ctl(&["defrag"]);
    etcd.ctl(&["alarm", "disarm"]);
    await_lookup(&site, "host-2:7400").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_password_is_reported_and_a_corrected_one_is_picked_up() {
    let dir = tempfile::tempdir().unwrap();
    let Some(etcd) = Etcd::start(dir.path(), 1, QUOTA_BYTES) else { return };
    for user in ["root", "firefly"] {
        etcd.ctl(&["user", "add", &format!("{user}:correct-horse")]);
    }
    etcd.ctl(&["role", "add", "firefly"]);
    etcd.ctl(&["role", "grant-permission", "firefly", "readwrite", "--prefix", "/firefly/"]);
    etcd.ctl(&["user", "grant-role", "firefly", "firefly"]);
    etcd.ctl(&["user", "grant-role", "root", "root"]);
    etcd.ctl(&["auth", "enable"]);
    let anonymous = Site::new(settings(&etcd), ClusterId(7)).unwrap();
    await_lookup(&anonymous, "etcd denied access: user name is empty").await;

    let password = dir.path().join("password");
    std::fs::write(&password, "wrong").unwrap();
    let with_password = EtcdSettings {
        user: Some("firefly".into()),
        password_file: Some(password.clone()),
        ..settings(&etcd)
    };
    let site = Site::new(with_password.clone(), ClusterId(7)).unwrap();
    let _registration = register(&site, 1);
    await_lookup(&site, "etcd denied access: authentication failed").await;
    std::fs::write(&password, "correct-horse\n").unwrap();
    await_lookup(&site, "host-1:7400").await;
    let elsewhere = EtcdSettings { prefix: "/others".into(), ..with_password };
    await_lookup(&Site::new(elsewhere, ClusterId(7)).unwrap(), "etcd denied access: permission denied").await;
}
