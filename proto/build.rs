//! Compiles the contracts with protoc (Debian package `protobuf-compiler`).

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = ["cluster", "fs3_mgmtd", "fs3_meta", "fs3_locks", "fs3_storage", "scheduler", "store"]
        .map(|name| format!("proto/firefly/{name}.proto"));
    // These are also part of job files, or of the files that agents and their shims exchange.
    let serde = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default, deny_unknown_fields)]";
    tonic_prost_build::configure()
        .type_attribute(".firefly.scheduler.v1.Container", serde)
        .type_attribute(".firefly.scheduler.v1.Pin", serde)
        .type_attribute(".firefly.scheduler.v1.StepRecord", serde)
        // Job files omit the default.
        .field_attribute(
            ".firefly.scheduler.v1.Container.entrypoint",
            r#"#[serde(skip_serializing_if = "std::ops::Not::not")]"#,
        )
        .compile_protos(&files, &["proto".to_owned()])?;
    Ok(())
}
