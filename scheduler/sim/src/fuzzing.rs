//! Fuzzing entry points for workload traces, and for the trace files and status pages that ranks write.

use crate::{
    Cluster, read_jobs, read_nodes, read_openb_jobs, read_openb_nodes, read_sacct_jobs, unused_in_jobs,
    write_jobs,
};
use firefly_types::fuzzing::{Decoder, round_trip};
use firefly_types::rank_status::RankStatus;
use firefly_types::trace;

/// The reader makes many copies of each openb task, so a long input would exceed the fuzzer's timeout.
const MAX_OPENB_BYTES: usize = 512;

const JOBS: &str =
    "submit_s,user,nodes,gpus,run_s,limit_s,end\n0,ann,1,8,60,,done\n5,\"b,c\",2,8,120,200,failed\n";
const SPREADSHEET: &str = "\u{feff}# comment\r\nUser;Submit s;Nodes;GPUs;run-s;note\r\nann;0;1;8;60;x\r\n";
const NODES: &str = "group\tleaf\tgpus\tcores\tmemory_mib\na\tl1\t8\t64\t1024\n";
const OPENB_NODES: &str = "sn,cpu_milli,memory_mib,gpu\na,64000,1024,2\n";
const OPENB_JOBS: &str = "cpu_milli,memory_mib,num_gpu,creation_time,deletion_time,scheduled_time\n\
                          1000,64,1,10,100,10\n1000,64,2,20.5,2e3,21\n1000,64,1,30,40,\n";
const SACCT: &str = "JobID|User|Submit|Elapsed|Timelimit|State|AllocTRES\n\
                     7|ann|2024-02-29T23:59:00|01:00:20|1-00:00:00|FAILED|cpu=8,gres/gpu=2,mem=1.5G,node=2\n";

/// The parsers of this crate, and the decoders of [`firefly_types`].
pub const DECODERS: &[Decoder] = &[
    Decoder { name: "job table", check: jobs, seeds: || vec![JOBS.into(), SPREADSHEET.into()] },
    Decoder {
        name: "node table",
        check: |bytes| read_nodes(bytes, "").is_ok(),
        seeds: || vec![NODES.into()],
    },
    Decoder {
        name: "openb nodes",
        check: |bytes| read_openb_nodes(bytes, "").is_ok(),
        seeds: || vec![OPENB_NODES.into()],
    },
    Decoder { name: "openb jobs", check: openb_jobs, seeds: || vec![OPENB_JOBS.into()] },
    Decoder {
        name: "sacct export",
        check: |bytes| read_sacct_jobs(bytes, "", &Cluster::uniform(1, 1), false).is_ok(),
        seeds: || vec![SACCT.into()],
    },
    Decoder { name: "rank trace", check: rank_trace, seeds: || vec![rank_trace_seed()] },
    Decoder {
        name: "rank status",
        check: |bytes| RankStatus::decode(bytes).is_some(),
        seeds: || vec![RankStatus { group: "world".into(), ..RankStatus::default() }.encode(0).into()],
    },
];

fn jobs(bytes: &[u8]) -> bool {
    unused_in_jobs(bytes);
    round_trip(
        bytes,
        |bytes| read_jobs(bytes, "").ok(),
        |tasks| {
            let mut file = Vec::new();
            write_jobs(tasks, &mut file).expect("a write to memory");
            file
        },
    )
}

fn openb_jobs(bytes: &[u8]) -> bool {
    let bytes = &bytes[..bytes.len().min(MAX_OPENB_BYTES)];
    let Ok(tasks) = read_openb_jobs(bytes, "", &Cluster::uniform(1, 1), 1.0, 0.01, 1) else { return false };
    assert!(tasks.iter().all(|task| (1..=task.limit_s).contains(&task.run_s)), "{tasks:?}");
    true
}

fn rank_trace(bytes: &[u8]) -> bool {
    let Some(track) = trace::decode(bytes) else { return false };
    for event in &track.events {
        assert!(event.begin.checked_add(event.duration).is_some() && !event.name.contains(char::is_control));
    }
    true
}

/// A header and one event.
fn rank_trace_seed() -> Vec<u8> {
    let mut bytes = [&b"FFRSTrc1"[..], &7_u64.to_le_bytes(), b"track"].concat();
    bytes.resize(64, 0);
    bytes.extend([1_u64, 1000, 50, 4096].into_iter().flat_map(u64::to_le_bytes).chain(*b"event"));
    bytes.resize(128, 0);
    bytes
}

#[test]
fn decoders_accept_their_seeds_and_survive_mutations() {
    firefly_types::fuzzing::smoke_test(DECODERS);
}
