//! `ff run`: submit a job and follow it.

mod file;

use anyhow::Result;
use firefly_context::{Context, Global};
use firefly_proto::scheduler::JobSpec;
use scheduler_client::{FollowOptions, NEW_SNAPSHOT, Nodes, OutputMode, SpecArgs, submit, submit_and_follow};
use scheduler_compat::hai::HaiJob;
use scheduler_compat::slurm::BatchScript;
use std::io::IsTerminal;
use std::process::ExitCode;

/// Submit a job and follow its output
///
/// Runs COMMAND as one process per rank, with the environment that torchrun sets (RANK, WORLD_SIZE, LOCAL_RANK,
/// MASTER_ADDR, MASTER_PORT, …). All ranks start together. If one fails, all are stopped, and the job restarts up to
/// --max-restarts times.
///
/// A script with #SBATCH lines (`ff run ./job.sh`) runs once, as a Slurm batch script: its options apply, and `srun` in
/// it starts commands on the job's ranks. A HAI job file (`ff run job.yml`) runs once on each node. Put `--` before
/// either file to run it as an ordinary command.
///
/// Output is shown as it arrives, prefixed with the rank. Input piped into `ff run` goes to rank 0's standard input; in
/// a loop that reads a list, add `< /dev/null`. Ctrl-C detaches from the job without stopping it, and prints the
/// commands to follow or stop it. The output of a detached job is kept in a file: see --output.
///
/// If the job has not started after two seconds, the reason is shown, as by `ff job why`.
///
/// Exit code: 0 if the job succeeded, otherwise the program's exit code (128 plus the signal number if a signal killed
/// it). 1 if the job failed in another way or was stopped, 2 for wrong usage, 130 after Ctrl-C. 141 if
/// the reader of its output has exited, which stops a job without --output.
#[derive(clap::Args, Clone, Debug)]
#[command(
    after_help = "Examples:\n  ff run python train.py\n  ff run -n 2 -r 4 --max-restarts 3 python train.py --epochs 10\n  ff run --pty --gpus 1 bash\n  ff run -d --name eval -- ./eval.sh   (then: ff job logs -f eval)\n  ff run -n 2:8 --suspendable -- python train.py   (elastic: 2 to 8 nodes)\n  ff run -n 16 --group a100 --suspendable=120s --time-limit 2d -- python pretrain.py\n  ff run -d --gpus 1 --cores 8 --array 100%10 -- ./sweep.sh   (index in $FIREFLY_ARRAY_INDEX)"
)]
pub struct RunArgs {
    #[command(flatten)]
    spec: SpecArgs,

    /// Submit the job, print its ID and return
    #[arg(short = 'd', long)]
    detach: bool,

    /// Connect rank 0 to this terminal: `ff run --pty bash`
    ///
    /// All keys go to the job, including Ctrl-C.
    #[arg(long, conflicts_with_all = ["detach", "array"])]
    pty: bool,

    /// Command to run, without a shell. All following arguments belong to it
    #[arg(trailing_var_arg = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Runs `ff run`.
pub async fn run(args: RunArgs, global: &Global) -> Result<ExitCode> {
    let wanted = Wanted::read(&args.spec, args.command)?;
    let context = global.open()?;
    let spec = wanted.into_spec(&args.spec, &context).await?;
    if args.detach {
        if scheduler_client::has_own_input() {
            let advice = "omit -d, let the job read a file, or add `< /dev/null`";
            anyhow::bail!(firefly_context::Usage(format!(
                "cannot pass standard input to a detached job: {advice}"
            )));
        }
        submit_detached(&context, spec, global.json).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let prefix = !spec.batch && Nodes::of(&spec).max().saturating_mul(spec.ranks_per_node) > 1;
    submit_and_follow(
        &context,
        spec,
        FollowOptions {
            json: global.json,
            quiet: args.pty,
            prefix,
            pty: args.pty,
            ..FollowOptions::default()
        },
    )
    .await
}

/// What a command line asks for, before a cluster is looked for.
pub(crate) enum Wanted {
    /// Every process runs the command.
    Command(Box<JobSpec>),
    /// A batch script.
    Script(Box<BatchScript>),
    /// A job file of HAI.
    Hai(Box<HaiJob>),
}

impl Wanted {
    /// A file with `#SBATCH` lines is a batch script, and one of YAML a job of HAI, unless `--` stands before it.
    pub(crate) fn read(spec: &SpecArgs, mut command: Vec<String>) -> Result<Self> {
        let arguments: Vec<_> = std::env::args_os().collect();
        let before = arguments.len().checked_sub(command.len() + 1).and_then(|at| arguments.get(at));
        if before.is_none_or(|before| before != "--") {
            if let Some(script) = BatchScript::find(&command)? {
                return Ok(Self::Script(Box::new(script)));
            }
            if let Some(job) = HaiJob::find(&command)? {
                return Ok(Self::Hai(Box::new(job)));
            }
            let folder = spec.workdir.clone().unwrap_or_default();
            command = file::as_command(command, &folder, &std::env::var_os("PATH").unwrap_or_default());
        }
        Ok(Self::Command(Box::new(spec.to_spec(command)?)))
    }

    pub(crate) async fn into_spec(self, spec: &SpecArgs, context: &Context) -> Result<JobSpec> {
        let mut job = match self {
            Self::Command(spec) => *spec,
            Self::Script(script) => spec.over_script(script.spec(context).await?)?,
            Self::Hai(job) => job.into_spec(spec, context).await?,
        };
        let is_default = context.cluster.snapshot_code && !spec.no_snapshot && job.snapshot.is_empty();
        if is_default && scheduler_files::is_in_repository(job.working_directory.as_ref()) {
            job.snapshot = NEW_SNAPSHOT.into();
        }
        Ok(job)
    }
}

/// Submits a job whose output is kept in a file, and prints its ID.
pub async fn submit_detached(context: &Context, spec: JobSpec, json: bool) -> Result<()> {
    announce(submit(context, OutputMode::File.apply(spec)).await?, json)
}

/// Prints the ID of a detached job.
pub fn announce(id: firefly_types::JobId, json: bool) -> Result<()> {
    if json {
        println!("{}", serde_json::json!({ "job": id.to_string(), "job_id": id.0 }));
    } else {
        println!("{id}");
        if std::io::stderr().is_terminal() {
            eprintln!("follow: ff job logs -f {id}   stop: ff job stop {id}");
        }
    }
    Ok(())
}
