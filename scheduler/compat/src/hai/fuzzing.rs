//! The fuzzing entry point for HAI job files.

use super::file;
use firefly_types::fuzzing::Decoder;
use firefly_types::text;

const BLOCK_STYLE: &str = "version: 2
name: &name llm
priority: 30
spec:
  workspace: /data/llm # comment
  entrypoint: train.py
  parameters: >
    --config 'a b.yml'
  environments:
    NAME: *name
resource:
  group: a100#A
  node_count: 4
  gpu: 2.0
services:
- port: 8123
options:
  py_venv: 202111
";
const FLOW_STYLE: &str =
    "{version: '2', spec: {entrypoint: \"a.sh\", entrypoint_executable: true}, other: [1]}";

/// The parsers of this module.
pub const DECODERS: &[Decoder] = &[Decoder {
    name: "HAI job file",
    check: job_file,
    seeds: || vec![BLOCK_STYLE.into(), FLOW_STYLE.into()],
}];

fn job_file(bytes: &[u8]) -> bool {
    let Some(request) = text::decode(bytes).ok().and_then(|text| file::parse(&text).ok()) else {
        return false;
    };
    assert!(request.nodes > 0 && !request.entrypoint.is_empty(), "{request:?}");
    true
}

#[test]
fn decoders_accept_their_seeds_and_survive_mutations() {
    firefly_types::fuzzing::smoke_test(DECODERS);
}
