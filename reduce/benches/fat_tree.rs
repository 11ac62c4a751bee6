//! All-reduce on the model of Fire-Flyer 2 (`firefly_reduce::model`), by ranks, sizes and algorithms.
//!
//! ```text
//! cargo bench -p firefly-reduce --bench fat_tree [-- --mib 32]
//! ```
//!
//! The first table corresponds to figure 7a of the paper, which uses 186 MiB. The second shows the
//! fastest algorithm for each case, and the default choice. Between them are collectives on GPU tensors.

use firefly_reduce::model::{GpuCollective, Network, Node, all_reduce, on_gpus};
use firefly_reduce::perf::Collective;
use firefly_reduce::{Algorithm, Cutoffs, DType, DeviceSums, Operation, Options, ReduceOp};

/// The rank count, and the GB/s of HFReduce and NCCL where the paper's text gives them.
const PAPER: [(usize, &str, &str); 6] = [
    (16, "8.10", "4.83"),
    (64, "", ""),
    (128, "7.78", ""),
    (512, "", "3.73"),
    (1024, "6.31", "1.63"),
    (1440, "6.99", "1.65"),
];
const ALGORITHMS: [Algorithm; 4] = [Algorithm::Tree, Algorithm::Fold, Algorithm::Direct, Algorithm::Ring];

fn options(algorithm: Algorithm) -> Options {
    Options { deterministic: false, cutoffs: Cutoffs::always(algorithm), ..Options::default() }
}

fn on_gpu_tensors(network: &Network, node: &Node) {
    const BYTES: usize = 512 << 20;
    println!("\n512 MiB of f32 on GPUs, GB/s\n nodes  all-gather  reduce-scatter  all-reduce");
    // One node needs no network, so it shows the cost of the copies and sums.
    for nodes in [1, 2, 8, 16, 64] {
        let sum = ReduceOp::Sum;
        let [gather, scatter, all] =
            [Operation::AllGather, Operation::ReduceScatter(sum), Operation::AllReduce(sum)].map(
                |operation| {
                    let collective = GpuCollective {
                        operation,
                        dtype: DType::F32,
                        sums: DeviceSums::Canonical,
                        pcie: 27e9,
                    };
                    let outcome = on_gpus(network, node, nodes, BYTES, &Options::default(), collective);
                    outcome.expect("the model runs").bandwidth(BYTES) / 1e9
                },
            );
        println!("{nodes:>6}{gather:>12.1}{scatter:>16.1}{all:>12.1}");
    }
}

fn main() {
    let mut args = std::env::args().skip_while(|arg| arg != "--mib");
    let mib: usize = args.nth(1).map_or(32, |mib| mib.parse().expect("--mib takes a number"));
    let (network, node) = (Network::fire_flyer_2(), Node::fire_flyer_2());
    let run = |ranks: usize, bytes, options: &Options| {
        all_reduce(&network, &node, ranks / node.ranks, bytes, options).expect("the model runs")
    };
    println!("all-reduce of {mib} MiB, GB/s (messages per node; bytes between zones / message size)");
    print!("{:>6}", "ranks");
    ALGORITHMS.iter().for_each(|algorithm| print!("{:>22}", algorithm.name()));
    println!("{:>10}{:>8}", "HFReduce", "NCCL");
    for (ranks, hfreduce, nccl) in PAPER {
        print!("{ranks:>6}");
        for algorithm in ALGORITHMS {
            let outcome = run(ranks, mib << 20, &options(algorithm));
            let messages = outcome.messages / (ranks / node.ranks) as u64;
            let crossed = outcome.crossed as f64 / (mib << 20) as f64;
            print!("{:>7.2} ({messages:>6}; {crossed:>4.1})", outcome.bandwidth(mib << 20) / 1e9);
        }
        println!("{hfreduce:>10}{nccl:>8}");
    }
    on_gpu_tensors(&network, &node);
    println!("\nµs, the fastest; chosen by default: in deterministic groups, in others");
    for ranks in [16, 64, 256, 1440] {
        for bytes in [4 << 10, 64 << 10, 1 << 20, 16 << 20] {
            let mut times: Vec<_> = Algorithm::of(Collective::AllReduce)
                .iter()
                .map(|&algorithm| (run(ranks, bytes, &options(algorithm)).time, algorithm))
                .collect();
            times.sort_unstable_by_key(|(time, _)| *time);
            let all: Vec<String> =
                times.iter().map(|(time, a)| format!("{a} {}", time.as_micros())).collect();
            let chosen = [true, false].map(|deterministic| {
                Cutoffs::default().choose(Collective::AllReduce, bytes, ranks / node.ranks, deterministic)
            });
            println!("{ranks:>6}{bytes:>10}  {}; {} {}", all.join(", "), chosen[0], chosen[1]);
        }
    }
}
