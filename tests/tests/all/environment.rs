//! The variables that a job inherits from its submitter.

use crate::containers::script;
use crate::users::is_stored;
use firefly_tests::Cluster;

#[test]
fn a_job_inherits_the_environment_and_its_credentials_are_secret() {
    let cluster = Cluster::start();
    let exports = "export SEED=seed-seven HF_TOKEN=first-planted DB=postgres://ann:second-planted@db/a \
                   RANK=9 HOSTNAME=login TORCHELASTIC_USE_AGENT_STORE=True";
    let run = |text: &str| script(&cluster, cluster.dir(), &format!("{exports}; {text}"));
    let program = "echo $SEED $HF_TOKEN ${#HF_TOKEN} $DB ${#DB}\n";
    std::fs::write(cluster.dir().join("show.sh"), format!("#!/bin/sh\n{program}")).unwrap();
    std::fs::write(cluster.dir().join("job.toml"), "command = ['sh', 'show.sh']\nworkdir = '.'").unwrap();
    run("ff job submit sh show.sh; ff job submit -f job.toml; ff sbatch show.sh; ff run ff run sh show.sh")
        .ok();
    let again = "ff job rerun j1; ff job describe j1 > again.toml; ff job submit -f again.toml";
    script(&cluster, cluster.dir(), again).ok();
    for job in ["j1", "j2", "j3", "j5", "j6", "j7"] {
        cluster.ff(&["job", "wait", job]).ok();
        assert_eq!(cluster.ff(&["job", "logs", job]).ok(), "seed-seven *** 13 *** 34\n", "{job}");
        assert!(!cluster.ff(&["job", "describe", job]).ok().contains("-planted"), "{job}");
    }
    assert!(is_stored(cluster.local.state(), "seed-seven") && !is_stored(cluster.local.state(), "planted"));

    let local = run("ff run sh -c 'echo $RANK ${HOSTNAME-} ${TORCHELASTIC_USE_AGENT_STORE-}'");
    assert_eq!(local.ok(), "0\n");
    assert_eq!(run("LATIN=$'\\xe4' ff run -e LATIN sh -c 'printenv LATIN | od -An -tx1'").ok(), " e4 0a\n");
    run("x=$(printf %0100000d 0); A=$x B=$x C=1$x ff run true")
        .fails(2, "unset \"C\", which has 100001 bytes");
}
