//! `ff run`: submit a job and follow it.

mod file;

use anyhow::Result;
use firefly_context::{Context, Global};
use firefly_proto::scheduler::JobSpec;
use firefly_types::JobId;
use scheduler_client::{Manner, Nodes, SpecArgs, attend, submit};
use scheduler_compat::hai::HaiJob;
use scheduler_compat::slurm::BatchScript;
use std::io::IsTerminal;
use std::process::ExitCode;

/// Submit a job and follow it
///
/// Runs COMMAND as one process per rank, with the environment that torchrun sets (RANK, WORLD_SIZE,
/// LOCAL_RANK, MASTER_ADDR, MASTER_PORT, …). No rank starts before all are ready. If one fails, all
/// are ended, and the job starts again as often as --max-restarts allows.
///
/// A script with #SBATCH lines (`ff run ./job.sh`) runs once, with the options in it, and its `srun` starts commands in the
/// processes. With `--` before it, it runs like any other command. So does a job file of HAI (`ff run job.yml`), which runs
/// once on each of its nodes.
///
/// Lines of the job are shown as they come, with the rank before each. What is piped into `ff run` is rank 0's standard
/// input (`< /dev/null` keeps it, in a loop that reads a list). Ctrl-C stops following, not
/// the job: it says how to follow again and how to stop.
///
/// A job that does not start within two seconds says what it waits for, like `ff job why`.
///
/// Exit code: 0 if the job succeeded, else that of the program (128 and the signal if one ended it); 1 if the job
/// failed in another way or was stopped, 2 for wrong usage, 130 after Ctrl-C.
#[derive(clap::Args, Clone, Debug)]
#[command(
    after_help = "Examples:\n  ff run python train.py\n  ff run -n 2 -r 4 --max-restarts 3 python train.py --epochs 10\n  ff run --pty --gpus 1 bash\n  ff run -d --name eval -- ./eval.sh   (then: ff job logs -f eval)\n  ff run -n 2:8 --suspendable -- python train.py   (as many nodes as can be had)\n  ff run -n 16 --group a100 --suspendable=120 --time-limit 2d -- python pretrain.py\n  ff run -d --gpus 1 --cores 8 --array 100%10 -- ./sweep.sh   (index in $FIREFLY_ARRAY_INDEX)"
)]
pub struct RunArgs {
    #[command(flatten)]
    spec: SpecArgs,

    /// Submit only; print the job's id and return
    #[arg(short = 'd', long)]
    detach: bool,

    /// Give rank 0 a terminal, which is this one: `ff run --pty bash`
    ///
    /// Every key goes to the job, also Ctrl-C.
    #[arg(long, conflicts_with_all = ["detach", "array"])]
    pty: bool,

    /// What to run; no shell is involved. All that follows is its own
    #[arg(trailing_var_arg = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Runs `ff run`.
pub async fn run(args: RunArgs, global: &Global) -> Result<ExitCode> {
    let wanted = Wanted::read(&args.spec, args.command)?;
    let context = global.open()?;
    let spec = wanted.into_spec(&args.spec, &context).await?;
    if args.detach {
        let id = submit(&context, spec).await?;
        announce(&context, id, global.json)?;
        return Ok(ExitCode::SUCCESS);
    }
    let prefix = !spec.batch && Nodes::of(&spec).most().saturating_mul(spec.ranks_per_node) > 1;
    attend(&context, spec, Manner { json: global.json, quiet: args.pty, prefix, pty: args.pty }).await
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
        match self {
            Self::Command(spec) => Ok(*spec),
            Self::Script(script) => spec.over_script(script.spec(context).await?),
            Self::Hai(job) => job.into_spec(spec, context).await,
        }
    }
}

/// Prints the id of a job that runs on without us.
pub fn announce(context: &Context, id: JobId, json: bool) -> Result<()> {
    let _ = context;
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
