use super::*;
use crate::cutoffs::{Algorithm, Cutoffs};

const BYTES: usize = 4 << 20;

/// Simulates a non-deterministic all-reduce over `ranks` ranks of Fire-Flyer 2.
fn run(ranks: usize, cutoffs: Cutoffs) -> Outcome {
    let (network, node) = (Network::fire_flyer_2(), Node::fire_flyer_2());
    let options = Options { deterministic: false, cutoffs, ..Options::default() };
    all_reduce(&network, &node, ranks / node.ranks, BYTES, &options).unwrap()
}

/// The paper's figure 7a: from 16 to 1,440 ranks HFReduce keeps 0.86 of its bandwidth, and NCCL's rings 0.34.
#[test]
fn the_default_algorithm_keeps_its_bandwidth_on_1440_ranks_and_crosses_the_zones_once() {
    let [few, many] = [16, 1440].map(|ranks| run(ranks, Cutoffs::default()));
    let ring = run(1440, Cutoffs::always(Algorithm::Ring));
    let (kept, rings) = (few.time.div_duration_f64(many.time), few.time.div_duration_f64(ring.time));
    assert!(kept > 0.55 && rings < 0.45, "{kept:.2} of the bandwidth is kept, by a ring {rings:.2}");
    let crossings = |outcome: Outcome| outcome.crossed as f64 / BYTES as f64;
    assert!((2.0..2.05).contains(&crossings(many)), "once each way, not {}", crossings(many));
    assert!(crossings(ring) > 3.0, "the control: a ring goes round twice");
}

/// The bandwidth of a collective of 128 MiB on the GPUs of Fire-Flyer 2.
fn bandwidth_on_gpus(nodes: usize, operation: Operation) -> f64 {
    let (network, node, bytes) = (Network::fire_flyer_2(), Node::fire_flyer_2(), 128 << 20);
    let collective = GpuCollective { operation, dtype: DType::F32, sums: Default::default(), pcie: 27e9 };
    on_gpus(&network, &node, nodes, bytes, &Options::default(), collective).unwrap().bandwidth(bytes)
}

#[test]
fn an_all_gather_on_gpus_keeps_the_links_busy() {
    let share = bandwidth_on_gpus(32, Operation::AllGather) / Network::fire_flyer_2().link;
    assert!(share > 0.7, "{share:.2} of a link");
}

#[test]
fn a_reduce_scatter_on_gpus_sums_on_all_ranks_of_a_node() {
    let node = Node::fire_flyer_2();
    let one_rank = node.thread / (node.ranks + 1) as f64;
    for nodes in [1, 16] {
        let bandwidth = bandwidth_on_gpus(nodes, Operation::ReduceScatter(ReduceOp::Sum));
        assert!(bandwidth > 5.0 * one_rank, "{bandwidth:.3e} bytes per second on {nodes} nodes");
    }
}
