//! Code generation for the CSI protocol. Firefly's internal protocols are in the `proto` crate.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    tonic_prost_build::configure().compile_protos(&["proto/csi.proto"], &["proto"])?;
    Ok(())
}
