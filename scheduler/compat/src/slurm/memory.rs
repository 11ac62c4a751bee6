//! The memory options of `sbatch`, `srun` and `salloc`.

use anyhow::Result;
use firefly_context::Usage;

#[derive(clap::Args, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MemoryOptions {
    /// Memory per node, in MiB or with a suffix K, M, G or T
    #[arg(long)]
    mem: Option<String>,
    /// Memory per CPU core
    #[arg(long)]
    mem_per_cpu: Option<String>,
    /// Memory per GPU
    #[arg(long)]
    mem_per_gpu: Option<String>,
}

impl MemoryOptions {
    /// Any of these options replaces all of those from a source of lower precedence.
    pub(super) fn override_with(&mut self, higher: &Self) {
        if *higher != Self::default() {
            self.clone_from(higher);
        }
    }

    /// The MiB per node, per CPU and per GPU. At most one of them is set.
    pub(super) fn sizes(&self) -> Result<[Option<u64>; 3]> {
        let texts = [&self.mem, &self.mem_per_cpu, &self.mem_per_gpu];
        if texts.into_iter().flatten().count() > 1 {
            return Err(Usage(
                "cannot combine --mem, --mem-per-cpu and --mem-per-gpu: keep one of them".into(),
            )
            .into());
        }
        let [node, cpu, gpu] = texts.map(|text| text.as_deref().map(mebibytes).transpose());
        Ok([node?, cpu?, gpu?])
    }
}

/// Slurm's sizes: MiB unless a unit is named.
pub(super) fn mebibytes(text: &str) -> Result<u64> {
    let invalid = || Usage(format!("invalid size {text:?}: use a form such as 4000M or 64G"));
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let number: Option<u64> = text[..digits].parse().ok();
    let factor = match text[digits..].to_ascii_uppercase().trim_end_matches('B') {
        "" | "M" => 1.0,
        "K" => 1.0 / 1024.0,
        "G" => 1024.0,
        "T" => 1024.0 * 1024.0,
        _ => return Err(invalid().into()),
    };
    let number = number.ok_or_else(invalid)?;
    Ok((number as f64 * factor).ceil() as u64)
}
