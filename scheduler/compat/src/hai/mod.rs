//! Jobs of HAI, High-Flyer's platform, by its job files: `ff run job.yml`, with the options that `hai-cli run` takes after it.

mod file;

use anyhow::{Context as _, Result};
use clap::Parser;
use firefly_context::{Context, Usage, sentence};
use firefly_proto::scheduler::{JobSpec, ListNodesRequest};
use scheduler_client::{SpecArgs, plain};
use std::path::{Path, PathBuf};

/// Larger files are no job files.
const MOST_BYTES: u64 = 1 << 20;

/// What HAI's programs find in their environment, besides what they share with torchrun's: a job has one process on each
/// node, so RANK and WORLD_SIZE count nodes here, too.
const VARIABLES: &str = r#"export MASTER_IP="$MASTER_ADDR" MARSV2_RANK="$RANK" MARSV2_NODE_NAME="$HOSTNAME" MARSV2_USER="$USER"
export MARSV2_TASK_TYPE=training MARSV2_TASK_ID="$FIREFLY_JOB_ID" MARSV2_NB_NAME="$FIREFLY_JOB_NAME"
"#;

/// Options after the file.
#[derive(Parser, Debug)]
#[command(name = "ff run FILE", disable_version_flag = true)]
struct After {
    #[command(flatten)]
    spec: SpecArgs,
    /// Ignored: `ff run` follows the output by default
    #[arg(short = 'f', long, hide = true)]
    follow: bool,
}

/// The parser of the options after a job file, for the compatibility test.
pub fn command() -> clap::Command {
    <After as clap::CommandFactory>::command()
}

/// A job file of HAI.
pub struct HaiJob {
    path: PathBuf,
    wanted: file::Wanted,
    after: Option<Box<SpecArgs>>,
}

impl HaiJob {
    /// The job file that a command line begins with, if it does: nothing else that could be run has such a name.
    pub fn find(command: &[String]) -> Result<Option<Self>> {
        let Some((path, more)) = command.split_first() else { return Ok(None) };
        let path = PathBuf::from(path);
        let Some(text) = read(&path)? else { return Ok(None) };
        let wrong = |e: String| Usage(format!("{}: {e}", path.display()));
        let wanted = file::parse(&text).map_err(wrong)?;
        let after = (!more.is_empty()).then(|| {
            let options = ["ff run".to_owned()].into_iter().chain(more.iter().cloned());
            After::try_parse_from(options).map(|after| Box::new(after.spec)).map_err(|e| {
                Usage(format!("after {}: {}", path.display(), e.render().to_string().trim_end()))
            })
        });
        Ok(Some(Self { wanted, after: after.transpose()?, path }))
    }

    /// The job that it asks for; options go before the file.
    pub async fn into_spec(mut self, before: &SpecArgs, context: &Context) -> Result<JobSpec> {
        let mut all = vec![before.clone()];
        if let Some(after) = self.after.take() {
            // The options that come last set all variables of the job.
            let env = [&before.env[..], &after.env].concat();
            all.push(SpecArgs { env, ..*after });
        }
        let said: Vec<&str> =
            all.iter().flat_map(|args| &args.env).filter_map(|item| item.split('=').next()).collect();
        let folder = match all.iter().rev().find_map(|args| args.workdir.clone()) {
            Some(folder) => folder,
            None => self.folder()?,
        };
        let wanted = &self.wanted;
        let mut spec = plain(vec!["/bin/bash".into(), "-c".into(), script(wanted, &said)], Some(folder))?;
        spec.name.clone_from(&wanted.name);
        spec.nodes = wanted.nodes;
        spec.priority = wanted.priority.unwrap_or(spec.priority);
        (spec.gpus_per_node, spec.cores_per_node) = (wanted.gpus, wanted.cores);
        spec.exclusive = wanted.gpus == 0 && wanted.cores == 0;
        spec.suspendable = true;
        if !wanted.group.is_empty() && all.iter().all(|args| args.group.is_none()) {
            let nodes = context.scheduler().await?.list_nodes(ListNodesRequest {}).await;
            let nodes = nodes.map_err(|s| sentence(&s))?.into_inner().nodes;
            if nodes.iter().any(|node| node.group == wanted.group) {
                spec.group.clone_from(&wanted.group);
            } else {
                let left = format!("resource.group (no node is in group {}; see `ff node ls`)", wanted.group);
                self.wanted.left.push(left);
            }
        }
        for args in all {
            spec = args.over_script(spec)?;
        }
        self.tell(&spec);
        Ok(spec)
    }

    /// The file's workspace; where that is not, the folder that the file came in with the program.
    fn folder(&mut self) -> Result<PathBuf> {
        let named = match (self.wanted.workspace.strip_prefix('~'), std::env::home_dir()) {
            (Some(rest), Some(home)) => home.join(rest.trim_start_matches('/')),
            _ => PathBuf::from(&self.wanted.workspace),
        };
        let beside = std::path::absolute(&self.path)?.parent().map(Path::to_path_buf).unwrap_or_default();
        if !self.wanted.workspace.is_empty() && named.is_dir() {
            return Ok(std::path::absolute(named)?);
        }
        if beside.join(&self.wanted.entrypoint).is_file() {
            if !self.wanted.workspace.is_empty() {
                self.wanted.left.push(format!("spec.workspace ({} does not exist)", named.display()));
            }
            return Ok(beside);
        }
        let (path, named) = (self.path.display(), named.display());
        let what = format!(
            "{path}: the workspace {named:?} does not exist on this machine: pass the program's directory with -w"
        );
        Err(Usage(what).into())
    }

    /// Says what becomes of the file.
    fn tell(&self, spec: &JobSpec) {
        let nodes = match (spec.nodes, spec.exclusive) {
            (1, true) => "one whole node".to_owned(),
            (1, false) => "part of one node".to_owned(),
            (nodes, _) => format!("{nodes} whole nodes, one process on each"),
        };
        let path = self.path.display();
        let (program, folder) = (&self.wanted.entrypoint, &spec.working_directory);
        eprintln!("ff: {path} is a HAI job: running {program} in {folder} on {nodes}; it can be preempted");
        if !self.wanted.left.is_empty() {
            eprintln!("ff: ignored: {}", self.wanted.left.join(", "));
        }
    }
}

/// The text of a file whose name is one of YAML; `None` for others, and for scripts.
fn read(path: &Path) -> Result<Option<String>> {
    let extension = path.extension().map(|e| e.to_string_lossy().to_lowercase());
    if !matches!(extension.as_deref(), Some("yml" | "yaml")) {
        return Ok(None);
    }
    let cannot = || format!("cannot read {}", path.display());
    if std::fs::metadata(path).with_context(cannot)?.len() > MOST_BYTES {
        return Err(Usage(format!("{} is too large for a job file", path.display())).into());
    }
    let bytes = std::fs::read(path).with_context(cannot)?;
    if bytes.starts_with(b"#!") {
        return Ok(None);
    }
    let text = firefly_types::text::decode(&bytes);
    Ok(Some(text.map_err(|e| Usage(format!("{}: {e}", path.display())))?))
}

/// What bash runs. `said`: variables that the command line sets.
fn script(wanted: &file::Wanted, said: &[&str]) -> String {
    let mut text = VARIABLES.to_owned();
    text += &format!("export MARSV2_WHOLE_LIFE_STATE=\"${{FIREFLY_RESUME_STEP:-{}}}\"\n", wanted.life_state);
    for (name, value) in wanted.environments.iter().filter(|(name, _)| !said.contains(&name.as_str())) {
        text += &format!("export {name}={}\n", word(value));
    }
    let program = &wanted.entrypoint;
    let extension = Path::new(program).extension().and_then(|e| e.to_str());
    let with = match extension {
        _ if wanted.is_program => "",
        Some("sh") => "bash ",
        _ if is_here("python") => "python ",
        _ => "python3 ",
    };
    // A program without a folder is one of the workspace.
    let at = if with.is_empty() && !program.contains('/') { "./" } else { "" };
    text + format!("{with}{at}{program} {}", wanted.parameters).trim_end()
}

/// A value as one word for the shell. HAI gives values to a shell as they are, so some have quotes or variables in them.
fn word(value: &str) -> String {
    let is_for_shell = value.contains(['\'', '"', '$', '\\']);
    if is_for_shell && shlex::split(value).is_some_and(|words| words.len() == 1) {
        return value.to_owned();
    }
    shlex::try_quote(value).map_or_else(|_| String::new(), std::borrow::Cow::into_owned)
}

fn is_here(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|folder| folder.join(program).is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_script_sets_what_the_file_says_and_the_command_line_does_not() {
        let variables =
            [("A", "x y"), ("B", "'x y'"), ("C", "$HOME/x"), ("D", "it's"), ("E", "a&b"), ("F", "")];
        let wanted = file::Wanted {
            entrypoint: "job.sh".into(),
            parameters: "\"$A\" $MASTER_IP".into(),
            environments: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            life_state: 7,
            ..file::Wanted::default()
        };
        let dir = tempfile::tempdir().unwrap();
        let program = "echo \"$1|$2|$B|$C|$D|$E|$F|$MARSV2_WHOLE_LIFE_STATE\"";
        std::fs::write(dir.path().join("job.sh"), program).unwrap();
        let run = |said: &[&str], resume: &str| {
            let mut bash = std::process::Command::new("/bin/bash");
            bash.args(["-c", &script(&wanted, said)]).current_dir(dir.path()).env_clear();
            let path = std::env::var_os("PATH").unwrap_or_default();
            bash.env("PATH", path).env("HOME", "/h").env("MASTER_ADDR", "n1").env("E", "mine");
            let output = bash.env("FIREFLY_RESUME_STEP", resume).output().unwrap();
            String::from_utf8(output.stdout).unwrap()
        };
        assert_eq!(run(&[], ""), "x y|n1|x y|/h/x|it's|a&b||7\n");
        assert_eq!(run(&["E"], "9"), "x y|n1|x y|/h/x|it's|mine||9\n");
        let program = file::Wanted { is_program: true, entrypoint: "train".into(), ..wanted };
        assert!(script(&program, &[]).ends_with("\n./train \"$A\" $MASTER_IP"));
    }

    #[test]
    fn only_files_of_yaml_are_taken_for_job_files() {
        let dir = tempfile::tempdir().unwrap();
        let find = |name: &str, text: &str, more: &[&str]| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            let command =
                [path.display().to_string()].into_iter().chain(more.iter().map(|s| (*s).to_owned()));
            HaiJob::find(&command.collect::<Vec<_>>())
        };
        let text = "version: 2\nname: x\nspec: {entrypoint: a.py}\n";
        assert!(find("job", text, &[]).unwrap().is_none());
        assert!(find("run.yml", "#!/bin/sh\n", &[]).unwrap().is_none());
        let found = find("JOB.YML", &format!("\u{feff}{}", text.replace('\n', "\r\n")), &["-n", "2", "-f"]);
        assert_eq!(found.unwrap().unwrap().after.unwrap().nodes.map(|n| n.to_string()), Some("2".into()));
        assert!(find("job.yml", text, &["--nodes", "x"]).err().unwrap().to_string().contains("after"));
        assert!(find("job.yml", "a: 1\n", &[]).err().unwrap().to_string().contains("version: 2"));
    }
}
