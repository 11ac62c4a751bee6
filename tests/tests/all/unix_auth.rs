//! Users who have only a Unix account, on a machine from `ff cluster create`.

use firefly_tests::host::Host;
use firefly_tests::netns::Lab;
use firefly_tests::{Ran, eventually};

pub(crate) fn run_as(host: &Host, user: &str, script: &str) -> Ran {
    let login = format!("HOME=/run/home/{user} setpriv --reuid {user} --regid $(id -g {user}) --init-groups");
    host.run(&format!("cd /; PATH=/run/bin:$PATH {login} sh -ec '{script}'"))
}

/// Creates the users ann and bob, and a cluster. `prefix` precedes the command, for its variables or its umask.
pub(crate) fn create_cluster(host: &Host, prefix: &str) {
    // Users may be unable to enter the build directory.
    host.run("mkdir /run/bin /run/home && touch /run/bin/ff && mount --bind $(command -v ff) /run/bin/ff")
        .ok();
    host.run("useradd -m -b /run/home -u 52001 ann && useradd -m -b /run/home -u 52002 bob").ok();
    host.run(&format!("umask 077; {prefix} /run/bin/ff cluster create --disks /mnt/disk1 && ff status")).ok();
    host.run("install -d -o ann -m 700 /mnt/fs3/ann").ok();
}

/// Runs a command of ann in the background. The function returns its output, followed by its exit code.
fn start(host: &Host, command: String) -> impl Fn() -> String {
    run_as(host, "ann", &format!("(set +e; {command}; echo code $?) > ~/out 2>&1 < /dev/null &")).ok();
    move || std::fs::read_to_string(host.path("/run/home/ann/out")).unwrap_or_default()
}

pub(crate) fn restart_daemon(host: &Host) {
    // The machine has its own process IDs.
    let pids = host.run("pids=$(pgrep -f '^[^ ]*ff serve') && kill -KILL $pids && echo $pids").ok();
    // A process releases its locks and ports one by one, until its last thread has exited.
    let has_exited = |pid: &str| {
        let status = std::fs::read_to_string(host.path(&format!("/proc/{pid}/status"))).unwrap_or_default();
        status.is_empty() || (status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n"))
    };
    eventually("the daemon has ended", || pids.split_whitespace().all(has_exited));
    host.run("setsid -f $(PATH=/run/bin:$PATH command -v ff) serve --config /etc/firefly/node.toml >> /var/lib/firefly/node.log 2>&1")
        .ok();
    eventually("the scheduler is back", || host.run("ff job ls").code == 0);
}

#[test]
fn an_account_has_a_users_rights_until_it_is_revoked() {
    let Some(lab) = Lab::enter(&[2]) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let host = Host::install(&lab, 2, scratch.path());
    create_cluster(&host, "");
    let (ann, bob) =
        (|script: &str| run_as(&host, "ann", script), |script: &str| run_as(&host, "bob", script));

    assert_eq!(ann("USER=root ff srun id -un").ok(), "ann\n");
    assert!(ann("ff status").ok().contains("1 of 1 ready"));
    ann("echo data > ~/file; ff fs put ~/file fs3://ann/file").ok();
    assert_eq!(ann("ff run -- /run/bin/ff fs cat fs3://ann/file").ok(), "data\n");
    assert!(host.run("ff audit j1").ok().contains("Unix account"));
    assert_eq!(bob("ff fs cat fs3://ann/file").code, 1);
    bob("ff job logs j1").fails(1, "belongs to another user");
    ann("ff node cordon n1").fails(1, "the operator role");
    ann("ff user revoke bob").fails(1, "the admin role");
    ann("ff fs key ls").fails(1, "requires the cluster secret");
    run_as(&host, "nobody", "ff squeue").fails(1, "system account");

    // A token warns, and its owner's account renews it.
    host.run("ff token create ann --expires 1h > /run/token").ok();
    let with_token = |command: &str| ann(&format!("FIREFLY_STATE=~/laptop ff {command}"));
    with_token("login < /run/token").ok();
    assert!(with_token("squeue").err.contains("ff token renew 1"));
    with_token("token renew 1").fails(1, "ask an administrator");
    ann("ff token renew 1").ok();
    assert_eq!(with_token("squeue").err, "");

    let job = "echo started; while /run/bin/ff squeue > /dev/null; do sleep 0.2; done";
    let output = start(&host, format!("ff run -- sh -c \"{job}\""));
    eventually("the job runs", || output().contains("started\n"));
    host.run("ff user revoke ann").ok();
    eventually("the attached command ends", || output().contains("code 1"));
    assert!(output().contains("j3, which continues"), "{}", output());
    host.run("ff job wait j3").ok();
    eventually("only bob has a file key", || host.run("ff fs key ls").ok().matches("unix-").count() == 1);
    host.run("ff token create ann").fails(1, "ff user restore ann");

    restart_daemon(&host);
    ann("ff squeue").fails(1, "the user ann was revoked");
    bob("ff squeue").ok();
    host.run("ff user restore ann").ok();
    ann("ff squeue").ok();
    with_token("squeue").fails(1, "this token was revoked");
    host.run("ff user revoke 52002").ok();
    bob("ff squeue").fails(1, "the user bob was revoked");
    host.run("ff user restore 52002").ok();
    host.run("ff user unix-auth off").ok();
    bob("ff squeue").fails(1, "ff login");
}

#[test]
fn access_ends_with_the_account_or_the_group_but_not_with_the_name_service() {
    let Some(lab) = Lab::enter(&[2]) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let host = Host::install(&lab, 2, scratch.path());
    create_cluster(&host, "");
    let keys = || host.run("ff fs key ls").ok();
    let with_token = |user: &str, command: &str| {
        host.run(&format!("FIREFLY_TOKEN=$(cat /run/{user}) FIREFLY_STATE=/etc/firefly ff {command}"))
    };
    host.run("ff token create ann > /run/ann && ff token create bob > /run/bob").ok();
    // No machine has an account for this user.
    host.run("ff token create guest --uid 52009 > /run/guest").ok();
    host.run("groupadd -g 53001 team && usermod -aG team bob && install -d -g team -m 770 /mnt/fs3/team")
        .ok();
    run_as(&host, "bob", "ff fs ls /team").ok();
    assert_eq!(keys().matches("unix-").count(), 1);
    host.run("gpasswd -d bob team").ok();
    eventually("the key with the group is revoked", || !keys().contains("unix-"));

    // Each request for a file key looks the account up.
    host.run("cp /etc/passwd /etc/nsswitch.conf /run && echo 'passwd: absent' > /etc/nsswitch.conf").ok();
    with_token("bob", "fs ls /").ok();
    host.run(": > /etc/passwd").ok();
    with_token("bob", "fs ls /").ok();
    host.run("cp /run/passwd /run/nsswitch.conf /etc").ok();

    let job = "echo \\$FIREFLY_JOB_TOKEN > /mnt/fs3/ann/token; exec sleep 600";
    run_as(&host, "ann", &format!("ff fs ls /ann; ff job submit -- sh -c \"{job}\"")).ok();
    eventually("the job runs", || host.run("grep fft_ /mnt/fs3/ann/token > /run/job").code == 0);
    with_token("job", "job status j1").ok();
    with_token("ann", "fs ls /ann").ok();
    assert!(keys().contains("unix-") && keys().contains("token-1-"));
    restart_daemon(&host);
    host.run("userdel --force ann && useradd -m -b /run/home -u 52001 eve").ok();
    with_token("ann", "fs ls /ann").fails(1, "account was deleted");
    with_token("job", "job status j1").fails(1, "owner was revoked");
    eventually("her file keys are revoked", || !keys().contains("unix-") && !keys().contains("token-1-"));
    assert!(host.run("ff audit").ok().contains("UID 52001 was deleted"));
    run_as(&host, "eve", "ff squeue").ok();
    for user in ["bob", "guest"] {
        with_token(user, "fs ls /").ok();
    }

    // A new account of the same name works, but the old token does not.
    host.run("userdel --force eve && useradd -m -b /run/home -u 52001 ann").ok();
    eventually("the new account is admitted", || run_as(&host, "ann", "ff squeue").code == 0);
    with_token("ann", "squeue").fails(1, "revoked");
}

#[test]
#[ignore = "waits for a credential to expire"]
fn slow_a_command_outlives_its_credential_and_the_daemon() {
    const LIFETIME_S: u64 = 8;
    let Some(lab) = Lab::enter(&[2]) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let host = Host::install(&lab, 2, scratch.path());
    create_cluster(&host, &format!("FIREFLY_CREDENTIAL_SECONDS={LIFETIME_S}"));
    let job = format!("sleep {LIFETIME_S}; echo expired; until [ -e /run/go ]; do sleep 0.1; done");
    let output = start(&host, format!("ff run -- sh -c \"{job}\""));
    eventually("the first credential has expired", || output().contains("expired\n"));
    // The scheduler returns while no credential can be renewed, as after a failover to another machine.
    host.run("pkill -STOP -f '^ff run'").ok();
    restart_daemon(&host);
    host.run("mv /run/firefly/auth.sock /run/firefly/hidden && pkill -CONT -f '^ff run'").ok();
    eventually("the command has noticed the outage", || output().contains("reconnecting"));
    host.run(&format!("sleep {LIFETIME_S}; mv /run/firefly/hidden /run/firefly/auth.sock; touch /run/go"))
        .ok();
    eventually("the command ends", || output().contains("\ncode "));
    assert!(output().ends_with("code 0\n"), "{}", output());
}
