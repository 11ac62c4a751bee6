//! Tests of GPU assignment and health, on a mock node.

use crate::support::{Cluster, gpu_node, running, script, until};
use firefly_proto::scheduler as wire;
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};

async fn cluster(gpus: u32, settings: &str) -> Cluster {
    let cluster = Cluster::with_settings(4, |dir| {
        gpu_node::install(dir, gpus);
        settings.to_owned()
    })
    .await;
    until("the GPUs are registered", async || cluster.node().await.filter(|node| node.gpus == gpus)).await;
    cluster
}

fn job(gpus_per_node: u32, text: &str) -> wire::JobSpec {
    wire::JobSpec { gpus_per_node, ..script(1, 1, text) }
}

async fn output(cluster: &Cluster, spec: wire::JobSpec) -> String {
    let job = cluster.submit(spec).await;
    cluster.wait_state(job, wire::JobState::Succeeded).await;
    cluster.lines(job).await.join("\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_can_open_only_its_own_gpus() {
    let cluster = cluster(2, "{}").await;
    let dir = cluster.dir.path();
    let create = |minor| {
        let path = dir.join(format!("nvidia{minor}"));
        mknodat(CWD, path, FileType::CharacterDevice, Mode::RUSR, makedev(195, minor))
    };
    if cluster.agent_logs().contains("limits are not enforced") || create(0).and(create(1)).is_err() {
        return firefly_types::testing::skip("device cgroups cannot be used here");
    }
    let text = format!(
        "cd {}; echo \"[${{CUDA_VISIBLE_DEVICES-unset}}]\" $(LC_ALL=C head -c 0 nvidia0 nvidia1 2>&1 | grep 'not permitted' | grep -o 'nvidia[01]')",
        dir.display()
    );
    let env = || [("CUDA_VISIBLE_DEVICES".to_owned(), "1".to_owned())].into();
    // Each line has the visible GPUs and the denied device files. GPU-0 has minor 1.
    assert_eq!(
        output(&cluster, wire::JobSpec { env: env(), ..job(0, &text) }).await,
        "0: [] nvidia0 nvidia1"
    );
    assert_eq!(output(&cluster, wire::JobSpec { env: env(), ..job(1, &text) }).await, "0: [0] nvidia0");
    let whole = wire::JobSpec { exclusive: true, ..job(0, &text) };
    assert_eq!(output(&cluster, whole.clone()).await, "0: [0,1]");
    assert_eq!(output(&cluster, wire::JobSpec { env: env(), ..whole }).await, "0: [1]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_gpu_cordons_the_node_and_assignments_survive_a_restart() {
    let mut cluster = cluster(3, r#"{"checks": {"interval_ms": 100}}"#).await;
    let holder = cluster.submit(job(2, "exec sleep 1000")).await;
    cluster.wait(holder, "running", running).await;
    let dir = cluster.dir.path().to_owned();
    gpu_node::write(&dir, "rows", &gpu_node::rows(&[1, 2]));
    let node = until("it is cordoned", async || cluster.node().await.filter(|n| n.state == "cordoned")).await;
    assert!(node.reason.contains("found 2 of 3 GPUs"), "{}", node.reason);

    cluster.kill_agent(1);
    // By the new indices, the third GPU would be one that the running job holds.
    gpu_node::write(&dir, "rows", &gpu_node::rows(&[1, 2, 0]));
    cluster.start_agent(1, 4, None);
    cluster.nodes_ready(1).await;
    let third = cluster.submit(job(1, "exec sleep 1000")).await;
    cluster.wait(third, "running", running).await;
    let order = std::fs::read(dir.join(format!("agent1/ranks/j{third}.a1.r0/prepare.json"))).unwrap();
    let order: serde_json::Value = serde_json::from_slice(&order).unwrap();
    assert_eq!(order["devices"][0]["id"], "GPU-2");

    gpu_node::write(&dir, "rows", &gpu_node::rows(&[0, 1, 2, 3]));
    until("a new GPU is registered", async || cluster.node().await.filter(|node| node.gpus == 4)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rank_prefers_the_memory_of_its_gpus_numa_node_unless_disabled() {
    if !std::path::Path::new("/proc/self/numa_maps").exists() {
        return firefly_types::testing::skip("the kernel has no NUMA support");
    }
    for (settings, policy) in
        [("{}", "0: prefer:0"), (r#"{"limits": {"numa_binding": false}}"#, "0: default")]
    {
        let cluster = cluster(1, settings).await;
        let spec = job(1, "head -n 1 /proc/self/numa_maps | cut -d ' ' -f 2");
        assert_eq!(
            output(&cluster, wire::JobSpec { hardware: format!("h100&gpumem:{}", 80_u64 << 30), ..spec })
                .await,
            policy
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_job_that_exceeds_its_share_of_a_gpu_is_stopped() {
    let cluster = cluster(1, "{}").await;
    let dir = cluster.dir.path().display();
    // Half of the mock GPU is 40,779 MiB. Each rank's child has the memory.
    let half = |ranks_per_node, mib| {
        let text = format!(
            "cd {dir}; sleep 1000 & echo \"$!, {mib}\" >> processes; touch ready.$FIREFLY_JOB_ID
             until [ -e done ]; do sleep 0.05; done"
        );
        wire::JobSpec { gpu_share: 500, ranks_per_node, ..job(0, &text) }
    };
    let modest = cluster.submit(half(1, 40_000)).await;
    let is_ready = async || cluster.dir.path().join(format!("ready.{modest}")).exists().then_some(());
    until("the first job has its memory", is_ready).await;
    let greedy = cluster.submit(half(2, 20_480)).await;
    let reason = cluster.wait_state(greedy, wire::JobState::Failed).await.reason;
    assert!(reason.contains("used 40GiB of GPU memory, and its share of the GPU is 39.8GiB"), "{reason}");
    std::fs::write(cluster.dir.path().join("done"), "").unwrap();
    cluster.wait_state(modest, wire::JobState::Succeeded).await;
}
