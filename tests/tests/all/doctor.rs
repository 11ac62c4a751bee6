//! `ff doctor` and `ff status --check` against real faults.

use firefly_tests::machine::{Machine, run};
use firefly_tests::netns::Lab;
use firefly_tests::{Cluster, Ran, eventually, ff, observe, ran};
use serde_json::Value;
use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

#[test]
fn a_machine_without_a_cluster_is_checked_alone() {
    let empty = tempfile::tempdir().unwrap();
    let result: Value = serde_json::from_str(&run(&ff(), empty.path(), &["--json", "doctor"]).out).unwrap();
    assert_eq!(result["machines"].as_array().unwrap().len(), 1, "{result}");
    assert_eq!(result["machines"][0]["checked"], true);
    run(&ff(), empty.path(), &["doctor", "127.0.0.1"]).fails(1, "without the cluster secret");
}

#[test]
fn a_local_cluster_is_healthy_and_its_bundle_has_no_secret() {
    let cluster = Cluster::start();
    let state = cluster.local.state();
    eventually("nothing needs attention", || observe(cluster.ff(&["status", "--check"])).code == 0);
    let status = cluster.ff(&["status"]).ok();
    assert!(status.contains("next failure: losing") && status.contains("backup: none"), "{status}");

    let created = |args: &[&str], prefix: &str| {
        cluster.ff(args).ok().split_whitespace().find(|word| word.starts_with(prefix)).unwrap().to_owned()
    };
    let secret = fs::read_to_string(state.join("secret")).unwrap().trim().to_owned();
    let token = created(&["token", "create", "nobody"], "fft_");
    let key = created(&["fs", "key", "create", "reader"], "ffk_");
    let mut job = Command::new(ff());
    job.env("FIREFLY_STATE", state).env("IN_A_JOB", "PLANTED-environment").current_dir(cluster.dir());
    job.env("FIREFLY_WEBHOOK", "http://127.0.0.1:1/PLANTED-webhook");
    job.args(["run", "--env", "IN_A_JOB", "--notify", "end", "env"]);
    assert!(ran(job).ok().contains("PLANTED-environment"));
    let s3 = cluster.dir().join("s3");
    fs::write(&s3, "[default]\naws_access_key_id = PLANTED-id\naws_secret_access_key = PLANTED/s3+key\n")
        .unwrap();
    cluster.configure("meta", |config| config.backup_credentials_file = Some(s3));
    let append = |file: PathBuf, text: String| {
        fs::File::options().append(true).open(file).unwrap().write_all(text.as_bytes()).unwrap();
    };
    append(state.join("conf/meta.toml"), "# PLANTED-comment\n".into());
    let careless =
        format!("careless {secret} {token} {key} PLANTED-id PLANTED/s3+key https://example.org/PLANTED\n");
    append(cluster.local.logs().join("scheduler.log"), careless);

    let file = cluster.dir().join("bundle.json");
    cluster.ff(&["doctor", "--bundle", file.to_str().unwrap()]).ok();
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let bundle = fs::read_to_string(&file).unwrap();
    for wanted in ["careless [redacted]", "[scheduler]", "\"next_failure\"", env!("CARGO_PKG_VERSION")] {
        assert!(bundle.contains(wanted), "{wanted} is missing");
    }
    let parts =
        [&secret, &token, &key].into_iter().flat_map(|text| text.split('_')).filter(|part| part.len() > 16);
    for planted in parts.chain(["PLANTED"]) {
        assert!(!bundle.contains(planted), "the bundle contains {planted}");
    }
}

/// Machines gpu2, gpu3, … in namespaces, each with its own host name, hosts file, accounts and clock.
struct Site {
    machines: Vec<Machine>,
    dir: tempfile::TempDir,
    _lab: Lab,
}

const MACHINES: [u32; 4] = [2, 3, 4, 5];
const PASSWD: &str = "root:x:0:0::/root:/bin/sh\nana:x:1001:100::/:/bin/sh\n";

fn hosts() -> String {
    MACHINES
        .iter()
        .fold("127.0.0.1 localhost\n".into(), |text, n| format!("{text}{} gpu{n}\n", Lab::address(*n)))
}

fn shell(program: &Path, script: &str) {
    let mut command = Command::new(program);
    command.args(["-ec", script]);
    ran(command).ok();
}

pub(crate) fn faketime() -> Option<PathBuf> {
    let libraries =
        fs::read_dir("/usr/lib").ok()?.flatten().map(|dir| dir.path().join("faketime/libfaketimeMT.so.1"));
    libraries.into_iter().find(|library| library.exists())
}

impl Site {
    /// Three control plane members, of which gpu4 runs no jobs, and the compute node gpu5 with a node key.
    fn start() -> Option<Self> {
        let (lab, dir) = (Lab::enter(&MACHINES)?, tempfile::tempdir().unwrap());
        let (Some(faketime), Ok(_)) = (faketime(), Command::new("nft").arg("--version").output()) else {
            firefly_types::testing::skip("this test needs nftables and libfaketime");
            return None;
        };
        let generated = dir.path().join("cluster");
        let roles = ["", "", "=manager,meta,scheduler,storage", "=agent"];
        let mut init = Command::new(ff());
        init.args(["init", "--control", "3"]).arg(&generated);
        init.args(MACHINES.iter().zip(roles).map(|(n, roles)| Lab::address(*n) + roles));
        ran(init).ok();
        for n in MACHINES {
            let own = dir.path().join(n.to_string());
            fs::create_dir(&own).unwrap();
            for (name, text) in [("hosts", &*hosts()), ("passwd", PASSWD), ("clock", "+0\n")] {
                fs::write(own.join(name), text).unwrap();
            }
            let sh = lab.wrapper(n, Path::new("sh"), &own);
            shell(&sh, &format!("ip link set s{n} mtu 9000"));
            shell(Path::new("sh"), &format!("ip link set p{n} mtu 9000"));
            let (own_dir, ff, faketime) = (own.display(), ff(), faketime.display());
            let script = format!(
                "#!/bin/sh\nexec {} -c 'exec unshare --mount --uts sh -ec \"$0\" ff \"$@\"' 'hostname gpu{n}\n\
                 for f in hosts passwd; do mount --bind {own_dir}/$f /etc/$f; done\n\
                 export LD_PRELOAD={faketime} FAKETIME_TIMESTAMP_FILE={own_dir}/clock FAKETIME_CACHE_DURATION=1\n\
                 export FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_FORCE_MONOTONIC_FIX=0 NO_FAKE_STAT=1\n\
                 exec {} \"$@\"' \"$@\"\n",
                sh.display(),
                ff.display()
            );
            fs::write(own.join("ff"), script).unwrap();
            fs::set_permissions(own.join("ff"), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let mut site = Self { machines: Vec::new(), dir, _lab: lab };
        let start = |site: &Self, n: u32, from: &Path| {
            Machine::start(&Lab::address(n), from, &site.file(n, "root"), &site.file(n, "ff"))
        };
        site.machines = MACHINES[..3].iter().map(|n| start(&site, *n, &generated)).collect();
        eventually("the groups have formed", || site.ff(&["store", "add"]).code == 0);
        site.ff(&["status", "--wait"]);

        let (keyed, name) = (site.dir.path().join("keyed"), format!("{}.toml", Lab::address(5)));
        fs::create_dir(&keyed).unwrap();
        fs::copy(generated.join(&name), keyed.join(&name)).unwrap();
        let config: firefly_node::NodeConfig = firefly_types::config::load(&keyed.join(name)).unwrap();
        let id = config.agent.unwrap().node_id.to_string();
        fs::write(keyed.join("secret"), site.ff(&["fs", "key", "create", "gpu5", "--node", &id]).ok())
            .unwrap();
        site.machines.push(start(&site, 5, &keyed));
        Some(site)
    }

    fn file(&self, machine: u32, name: &str) -> PathBuf {
        self.dir.path().join(format!("{machine}/{name}"))
    }

    /// Runs a command on gpu2.
    fn ff(&self, args: &[&str]) -> Ran {
        run(&self.file(2, "ff"), &self.dir.path().join("cluster"), args)
    }

    fn sh(&self, machine: u32, script: &str) {
        shell(&self.file(machine, &format!("in-{machine}")), script);
    }

    /// Waits until the findings of `check` blame only `machine`, and one of them has all `words`.
    fn expect(&self, check: &str, machine: u32, words: &[&str]) {
        let label = format!("gpu{machine} ({})", Lab::address(machine));
        eventually(&format!("{check} blames {label}"), || {
            let result: Value = serde_json::from_str(&self.ff(&["--json", "doctor"]).out).unwrap();
            let findings = result["findings"].as_array().unwrap().iter();
            let found: Vec<_> =
                observe(findings.filter(|f| f["check"] == check && f["severity"] != "note").collect());
            found.iter().all(|finding| finding["machine"] == *label)
                && found.iter().any(|finding| words.iter().all(|word| finding.to_string().contains(word)))
        });
    }

    fn expect_status(&self, words: &str) -> String {
        let mut text = String::new();
        eventually(&format!("the status says {words:?}"), || {
            let status = observe(self.ff(&["status", "--check"]));
            text = status.out + &status.err;
            status.code == 1 && text.contains(words)
        });
        text
    }

    fn expect_health(&self) {
        eventually("there is no error", || {
            let doctor = observe(self.ff(&["doctor"]));
            doctor.code == 0 && doctor.out.contains("checked 4 of 4 machines and 12 paths")
        });
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn slow_each_fault_is_blamed_on_its_machine() {
    let Some(mut site) = Site::start() else { return };
    site.expect_health();

    fs::write(site.file(5, "hosts"), format!("127.0.1.1 gpu5\n{}", hosts())).unwrap();
    site.expect("names", 5, &["/etc/hosts", "127.0.1.1"]);
    fs::write(site.file(5, "hosts"), hosts()).unwrap();

    fs::write(site.file(3, "passwd"), PASSWD.replace("1001", "1002")).unwrap();
    site.expect("users", 3, &["usermod -u 1001 ana"]);
    fs::write(site.file(3, "passwd"), PASSWD).unwrap();

    let block = |ports: &str| {
        format!(
            "nft add table inet t; nft add chain inet t c '{{ type filter hook input priority 0; }}'; \
             nft add rule inet t c iifname != lo tcp dport {ports} ct state new drop"
        )
    };
    site.sh(5, &block("20000-31999"));
    site.expect("ports", 5, &["ports of jobs (20000-31999)", "ufw allow from 10.77.0.0/24"]);
    site.sh(5, "nft flush ruleset");

    site.sh(4, &block("7403"));
    site.expect("ports", 4, &["7403 (storage)", "ufw allow 7403/tcp"]);
    assert!(!site.expect_status("firewall").contains("start its server"));
    site.sh(4, "nft flush ruleset");

    fs::write(site.file(4, "clock"), "+8h\n").unwrap();
    site.expect("clock", 4, &["8.0 h ahead of the other machines"]);
    site.expect_status("the clock of");
    fs::write(site.file(4, "clock"), "+0\n").unwrap();

    shell(Path::new("sh"), "ip link set p3 mtu 1500");
    site.expect("mtu", 3, &["MTU of 9000", "ip link set s3 mtu 1500"]);
    shell(Path::new("sh"), "ip link set p3 mtu 9000");
    site.expect_health();

    site.machines[1].crash();
    site.expect_status("manager member 2 on gpu3");
    site.expect("reachability", 3, &["systemctl start"]);
    site.machines[2].crash();
    let status = site.expect_status("the scheduler has no quorum");
    assert!(!status.contains("start it\n") && !status.contains("`ff status`"), "{status}");
    let doctor = site.ff(&["doctor", &Lab::address(5)]).out;
    assert!(doctor.contains("checked 2 of 4 machines") && doctor.contains("systemctl start"), "{doctor}");
}
