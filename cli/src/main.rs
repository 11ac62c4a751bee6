//! `ff`: the command line of Firefly.

use firefly_cli::args::{self, Cli, Command};
use firefly_cli::cmd::{
    audit, backup, cluster, csi, dashboard, diagnose, down, fs, image, init, job, login, machine, node,
    reduce, run, sim, status, store, token, up, upgrade, user,
};
use firefly_console::out;
use firefly_context::{Global, Usage, limits};
use firefly_demo::{native_train, quickstart};
use firefly_local::{LocalCluster, supervise};
use firefly_node::serve;
use fs3_mount::mount_helper;
use scheduler_compat::slurm;
use std::io::IsTerminal;
use std::pin::Pin;
use std::process::ExitCode;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// A command that has yet to run. Boxed, because the compiler makes three copies of what `block_on` is given by value.
type Running<'a> = Pin<Box<dyn Future<Output = anyhow::Result<ExitCode>> + 'a>>;

fn run_to_end(command: Running<'_>) -> anyhow::Result<ExitCode> {
    run_on(firefly_net::runtime()?, command)
}

fn run_on(runtime: tokio::runtime::Runtime, command: Running<'_>) -> anyhow::Result<ExitCode> {
    let result = runtime.block_on(command);
    // Tasks that serve connections never end by themselves.
    runtime.shutdown_background();
    result
}

/// Runs one command that the tree of commands does not know.
fn alone(command: Running<'_>) -> anyhow::Result<ExitCode> {
    log_to_stderr("warn");
    run_to_end(command)
}

/// Says why a command failed: in words, or as JSON to programs.
fn fail(name: &str, json: bool, what: &str, code: u8) -> ExitCode {
    if json {
        firefly_types::eprintln!("{}", serde_json::json!({ "error": what, "exit_code": code }));
    } else {
        let hint = if code == EXIT_USAGE { "\n\nFor more information, try '--help'." } else { "" };
        firefly_types::eprintln!("{name}: {what}{hint}");
    }
    ExitCode::from(code)
}

/// Wrong usage.
const EXIT_USAGE: u8 = 2;

fn main() -> ExitCode {
    limits::adapt();
    let (mut name, mut json) = ("ff", false);
    let result = if let Some(request) = mount_helper::Request::called(std::env::args_os()) {
        deny_writes_by_others();
        alone(Box::pin(async { request?.run().await.map(|()| ExitCode::SUCCESS) }))
    } else if let Some((tool, state, arguments)) = slurm::Tool::called(std::env::args_os().collect()) {
        name = tool.name();
        alone(Box::pin(slurm::run(tool, state, arguments)))
    } else {
        let cli = match args::parse(&std::env::args_os().collect::<Vec<_>>()) {
            Ok(cli) => cli,
            // Of what cannot be parsed, whether somebody reads along is seen by the word alone.
            Err(error) if error.use_stderr() && std::env::args_os().any(|word| word == "--json") => {
                return fail(
                    name,
                    true,
                    error.to_string().trim_start_matches("error: ").trim_end(),
                    EXIT_USAGE,
                );
            }
            Err(error) => error.exit(),
        };
        json = cli.global.json;
        let cli = Cli { global: cli.global.or_from_environment(), ..cli };
        if cli.command.is_read_only() {
            out::set_read_only();
        }
        dispatch(cli)
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            let code = if error.downcast_ref::<Usage>().is_some() { EXIT_USAGE } else { 1 };
            fail(name, json, &limits::explain(out::with_causes(&error)), code)
        }
    }
}

/// Tightens the umask of a command that creates or runs services. Whoever can write their directories controls them.
fn deny_writes_by_others() {
    use rustix::fs::Mode;
    let inherited = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    rustix::process::umask(inherited | Mode::WGRP | Mode::WOTH);
}

fn dispatch(cli: Cli) -> anyhow::Result<ExitCode> {
    // Before any thread exists: the shim forks.
    match cli.command {
        Command::Shim { arguments } => firefly_agent::shim_main(arguments),
        Command::Steps { arguments } => firefly_agent::steps_main(arguments),
        Command::Watchdog { dir, how } => {
            log_to_stderr("warn");
            fs3_mount::run_watchdog(&cli.global.state_dir()?, &dir, how).map(|()| ExitCode::SUCCESS)
        }
        Command::NativeTrain(args) => {
            native_train::run(&args)?;
            Ok(ExitCode::SUCCESS)
        }
        // Collectives have threads of their own; the runtime's would only be in their way.
        Command::Reduce(command) => {
            log_to_stderr("warn");
            reduce::run(&command, &cli.global)
        }
        Command::Completion { shell } => {
            clap_complete::generate(shell, &mut args::command(), "ff", &mut out::Out);
            Ok(ExitCode::SUCCESS)
        }
        Command::Man { dir } => {
            std::fs::create_dir_all(&dir)?;
            clap_mangen::generate_to(args::command(), &dir)?;
            Ok(ExitCode::SUCCESS)
        }
        command => {
            log_to_stderr(if matches!(command, Command::Serve(_) | Command::Supervise | Command::Csi(_)) {
                "info"
            } else {
                "warn"
            });
            if matches!(command, Command::Fs(fs::FsCommand::Mount { .. })) {
                limits::raise_soft_limits();
            } else if matches!(command, Command::Fs(_) | Command::Backup(_)) {
                firefly_context::process::raise_descriptor_limit();
                limits::exit_at_limit();
            }
            if matches!(
                command,
                Command::Up(_)
                    | Command::Init(_)
                    | Command::Cluster(_)
                    | Command::Serve(_)
                    | Command::Store(_)
                    | Command::Fs(fs::FsCommand::Mount { .. } | fs::FsCommand::Remount { .. })
            ) {
                deny_writes_by_others();
            }
            let is_dedicated = matches!(&command, Command::Serve(args) if args.is_dedicated_storage());
            let runtime =
                if is_dedicated { firefly_net::dedicated_runtime() } else { firefly_net::runtime() };
            run_on(runtime?, Box::pin(run_async(command, &cli.global)))
        }
    }
}

/// What libraries say of each frame would bury the rest at the level `debug`. Whoever wants it names them.
const LIBRARIES: &str =
    "h2=info,hyper=info,hyper_util=info,tower=info,tonic=info,rustls=info,rustic_core=off,jiff=error";

/// Requests to S3 servers are signed in their addresses: those must not be logged, whatever is asked for.
const SIGNED: &str = "ureq=info,ureq_proto=info";

/// Logs what `FIREFLY_LOG` asks for, else from `level` on.
fn log_to_stderr(level: &str) {
    let wanted = std::env::var("FIREFLY_LOG").unwrap_or_default();
    let wanted = if wanted.is_empty() { level } else { &wanted };
    let filter = format!("{LIBRARIES},{wanted},{SIGNED}").parse::<Targets>();
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        // It would panic where the disk with the log is full.
        .log_internal_errors(false);
    let filter = filter.unwrap_or_else(|_| Targets::new().with_default(LevelFilter::INFO));
    tracing_subscriber::registry().with(lines).with(filter).init();
}

async fn run_async(command: Command, global: &Global) -> anyhow::Result<ExitCode> {
    match command {
        Command::Up(args) => up::up(&args, global).await?,
        Command::Down(args) => down::run(&args, global).await?,
        Command::Status(args) => status::run(&args, global).await?,
        Command::Doctor(args) => diagnose::run(&args, global).await?,
        Command::Cluster(command) => cluster::run(command, global).await?,
        Command::Init(args) => init::run(&args, global)?,
        Command::Serve(args) => serve::run(&args).await?,
        Command::Machine(command) => machine::run(command, global)?,
        Command::Supervise => supervise::run(&LocalCluster::at(&global.state_dir()?)).await?,
        Command::Quickstart(args) => quickstart::run(&args, global).await?,
        Command::Fs(command) => fs::run(command, global).await?,
        Command::Run(args) => return run::run(*args, global).await,
        Command::Job(command) => return job::run(command, global).await,
        Command::Backup(command) => backup::run(command, global).await?,
        Command::Image(command) => image::run(command, global).await?,
        Command::Node(command) => return node::run(command, global).await,
        Command::Store(command) => store::run(command, global).await?,
        Command::Csi(args) => csi::run(args, global).await?,
        Command::Dashboard(args) => dashboard::run(&args, global).await?,
        Command::Token(command) => token::run(command, global).await?,
        Command::User(command) => user::run(command, global).await?,
        Command::Login(args) => login::login(&args, global).await?,
        Command::Logout => login::logout(global)?,
        Command::Audit(args) => audit::run(&args, global).await?,
        Command::Upgrade(command) => upgrade::run(command, global).await?,
        Command::Sim(command) => sim::run(command, global).await?,
        Command::Completion { .. }
        | Command::Man { .. }
        | Command::Shim { .. }
        | Command::Steps { .. }
        | Command::Watchdog { .. }
        | Command::Reduce(_)
        | Command::NativeTrain(_) => {
            unreachable!("handled before the runtime starts")
        }
    }
    Ok(ExitCode::SUCCESS)
}
