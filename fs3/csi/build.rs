//! Compiles the contract that `ff csi` answers to Kubernetes. Those between Firefly's own parts are in `proto`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    tonic_prost_build::configure().compile_protos(&["proto/csi.proto"], &["proto"])?;
    Ok(())
}
