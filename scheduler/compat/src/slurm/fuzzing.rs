//! Fuzzing entry points for batch scripts and the values of Slurm's options.

use super::hosts::{self, Hosts};
use super::parsing::parse;
use super::script::Script;
use super::signals::Warning;
use super::submit::{Sbatch, array};
use super::times;
use firefly_proto::scheduler::{JobSpec, Node};
use firefly_types::fuzzing::{Decoder, round_trip};
use firefly_types::units::clock;
use std::str::from_utf8;

const SCRIPTS: &[&str] = &[
    "#!/bin/bash\n#SBATCH -N 2-4 -J 'a b' --gres=gpu:a100:4 --mem=64G # comment\n#SBATCH -t 1-12:00:00\nsrun a\n",
    "#!/usr/bin/env python3\r\n#SBATCH -n 16 -c 2 --mem-per-cpu=4000 -p gpu -G 8 --tmp=1T\r\n",
    "#!/bin/sh\n#SBATCH -d afterok:1:2,singleton -w n[1-2] -b now+1hour -o %j.out -t 5 --signal=B:USR1@90\n",
    "#!/bin/sh\n#SBATCH -N 2 --ntasks=8 --gpus-per-node=2 --ntasks-per-gpu=2 --exclusive\n",
];

/// The parsers of this module. Option values also have their own entries, which run much faster than a whole script.
pub const DECODERS: &[Decoder] = &[
    Decoder { name: "batch script", check: |bytes| script(bytes).is_some(), seeds: || samples(SCRIPTS) },
    Decoder {
        name: "host list",
        check: host_list,
        seeds: || samples(&["gpu[01-04,07],login", "r[1-2]n[9-10]"]),
    },
    Decoder {
        name: "time",
        check: |bytes| from_utf8(bytes).is_ok_and(|text| times::next(text).and(times::past(text)).is_ok()),
        seeds: || samples(&["2026-12-31T18:00:05", "12/31/26", "6:30pm", "tomorrow", "now+2hours", "now-90"]),
    },
    Decoder {
        name: "duration",
        check: |bytes| round_trip(bytes, |b| clock(from_utf8(b).ok()?), |s| times::span(*s).into()),
        seeds: || samples(&["5:03", "01:30:00", "2-12", "2-12:00:01"]),
    },
    Decoder {
        name: "array",
        check: |bytes| from_utf8(bytes).is_ok_and(|text| array(text).is_ok()),
        seeds: || samples(&["7", "0-99:4%10", "1,3,7-9"]),
    },
    Decoder {
        name: "dependencies",
        check: |bytes| {
            from_utf8(bytes).is_ok_and(|text| text.parse::<super::dependencies::Dependencies>().is_ok())
        },
        seeds: || samples(&["afterok:1:2_3,singleton", "after:1+5?aftercorr:2"]),
    },
    Decoder {
        name: "multi-prog file",
        check: |bytes| from_utf8(bytes).is_ok_and(|text| super::multi_prog::dispatcher(text).is_ok()),
        seeds: || samples(&["# roles\n0 server 'a b'\n1-3,7 worker %t %o\n* idle\n"]),
    },
    Decoder {
        name: "signal",
        check: |bytes| from_utf8(bytes).is_ok_and(|text| text.parse::<Warning>().is_ok()),
        seeds: || samples(&["B:SIGUSR1@90", "10"]),
    },
];

fn samples(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().into()).collect()
}

/// Translates a script into a job specification, for a cluster of one node.
fn script(bytes: &[u8]) -> Option<JobSpec> {
    let script = Script::parse(bytes, "job.sh", &[]).ok()?;
    let args: Sbatch = parse(["sbatch".to_owned()].into_iter().chain(script.options().cloned())).ok()?;
    let mut spec = JobSpec::default();
    args.options.apply(&mut spec, &[Node { slots: 8, ..Node::default() }]).ok()?;
    assert!(spec.nodes > 0);
    Some(spec)
}

fn host_list(bytes: &[u8]) -> bool {
    round_trip(
        bytes,
        |bytes| from_utf8(bytes).ok()?.parse::<Hosts>().ok(),
        |hosts| hosts::list(hosts.0.iter().map(String::as_str)).into(),
    )
}

#[test]
fn decoders_accept_their_seeds_and_survive_mutations() {
    firefly_types::fuzzing::smoke_test(DECODERS);
}
