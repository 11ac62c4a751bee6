//! Job files of HAI, High-Flyer's platform: `ff run job.yml`, optionally followed by options as for `hai-cli run`.

mod file;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;

use anyhow::Result;
use clap::Parser;
use firefly_context::{Context, Usage, input, sentence};
use firefly_proto::scheduler::{Container, JobSpec, ListNodesRequest};
use scheduler_client::{SpecArgs, plain};
use std::path::{Path, PathBuf};

/// HAI's environment variables, apart from those shared with torchrun. A job has one process per node, so RANK and
/// WORLD_SIZE count nodes, as in HAI.
const VARIABLES: &str = r#"export MASTER_IP="$MASTER_ADDR" MARSV2_RANK="$RANK" MARSV2_NODE_NAME="$HOSTNAME" MARSV2_USER="$USER"
export MARSV2_TASK_TYPE=training MARSV2_TASK_ID="$FIREFLY_JOB_ID" MARSV2_NB_NAME="$FIREFLY_JOB_NAME"
"#;

/// Options after the file.
#[derive(Parser, Debug)]
#[command(name = "ff run FILE", disable_version_flag = true)]
struct TrailingOptions {
    #[command(flatten)]
    spec: SpecArgs,
    /// Ignored: `ff run` follows the output by default
    #[arg(short = 'f', long, hide = true)]
    follow: bool,
}

/// A parsed HAI job file.
pub struct HaiJob {
    path: PathBuf,
    request: file::Request,
    after: Option<Box<SpecArgs>>,
}

impl HaiJob {
    /// Parses the command's first word as a job file if it has a YAML extension, which executables do not.
    pub fn find(command: &[String]) -> Result<Option<Self>> {
        let Some((path, more)) = command.split_first() else { return Ok(None) };
        let path = PathBuf::from(path);
        let Some(text) = read(&path)? else { return Ok(None) };
        let wrong = |e: String| Usage(format!("{}: {e}", path.display()));
        let request = file::parse(&text).map_err(wrong)?;
        let after = (!more.is_empty()).then(|| {
            let options = ["ff run".to_owned()].into_iter().chain(more.iter().cloned());
            TrailingOptions::try_parse_from(options).map(|after| Box::new(after.spec)).map_err(|e| {
                Usage(format!("after {}: {}", path.display(), e.render().to_string().trim_end()))
            })
        });
        Ok(Some(Self { request, after: after.transpose()?, path }))
    }

    /// Builds the job specification. Command-line options override the file.
    pub async fn into_spec(mut self, before: &SpecArgs, context: &Context) -> Result<JobSpec> {
        let mut all = vec![before.clone()];
        if let Some(after) = self.after.take() {
            // The last set of options replaces the job's environment, so it must contain all variables.
            let env = [&before.env[..], &after.env].concat();
            all.push(SpecArgs { env, ..*after });
        }
        let overridden: Vec<&str> =
            all.iter().flat_map(|args| &args.env).filter_map(|item| item.split('=').next()).collect();
        let workdir = match all.iter().rev().find_map(|args| args.workdir.clone()) {
            Some(workdir) => workdir,
            None => self.workdir()?,
        };
        let image = match all.iter().rev().find_map(|args| args.image.clone()) {
            Some(image) => Some(image),
            None => self.imported_image(context).await,
        };
        self.request.image = image;
        let request = &self.request;
        let mut spec =
            plain(vec!["/bin/bash".into(), "-c".into(), script(request, &overridden)], Some(workdir))?;
        spec.name.clone_from(&request.name);
        spec.nodes = request.nodes;
        spec.container = request.image.clone().map(|image| Container { image, ..Container::default() });
        spec.priority = request.priority.unwrap_or(spec.priority);
        (spec.gpus_per_node, spec.cores_per_node) = (request.gpus, request.cores);
        spec.exclusive = request.nodes > 1 || (request.gpus == 0 && request.cores == 0);
        spec.suspendable = true;
        if !request.group.is_empty() && all.iter().all(|args| args.group.is_none()) {
            let nodes = context.scheduler().await?.list_nodes(ListNodesRequest {}).await;
            let nodes = nodes.map_err(|s| sentence(&s))?.into_inner().nodes;
            if nodes.iter().any(|node| node.group == request.group) {
                spec.group.clone_from(&request.group);
            } else {
                let ignored =
                    format!("resource.group (no node is in group {}; see `ff node ls`)", request.group);
                self.request.ignored.push(ignored);
            }
        }
        for args in all {
            spec = args.over_script(spec)?;
        }
        self.print_summary(&spec);
        Ok(spec)
    }

    /// The file's image, unless no images can be found in the cluster. HAI job files usually name one, so a site
    /// without images runs them on the host.
    async fn imported_image(&mut self, context: &Context) -> Option<String> {
        let image = self.request.image.take()?;
        let cause = match Box::pin(scheduler_files::has_images(context)).await {
            Ok(true) => return Some(image),
            Ok(false) => String::new(),
            Err(error) => format!(": {error:#}"),
        };
        self.request.ignored.insert(0, format!("resource.image (the job runs without a container{cause})"));
        None
    }

    /// The file's workspace or, if that does not exist, the job file's directory if it contains the program.
    fn workdir(&mut self) -> Result<PathBuf> {
        let named = match (self.request.workspace.strip_prefix('~'), std::env::home_dir()) {
            (Some(rest), Some(home)) => home.join(rest.trim_start_matches('/')),
            _ => PathBuf::from(&self.request.workspace),
        };
        let file_dir = std::path::absolute(&self.path)?.parent().map(Path::to_path_buf).unwrap_or_default();
        if !self.request.workspace.is_empty() && named.is_dir() {
            return Ok(std::path::absolute(named)?);
        }
        if file_dir.join(&self.request.entrypoint).is_file() {
            if !self.request.workspace.is_empty() {
                self.request.ignored.push(format!("spec.workspace ({} does not exist)", named.display()));
            }
            return Ok(file_dir);
        }
        let (path, named) = (self.path.display(), named.display());
        let what = format!(
            "{path}: the workspace {named:?} does not exist on this machine: pass the program's directory with -w"
        );
        Err(Usage(what).into())
    }

    /// Prints how the file was interpreted, and what was ignored.
    fn print_summary(&self, spec: &JobSpec) {
        let nodes = match (spec.nodes, spec.exclusive) {
            (1, true) => "one whole node".to_owned(),
            (1, false) => "part of one node".to_owned(),
            (nodes, _) => format!("{nodes} whole nodes, one process on each"),
        };
        let path = self.path.display();
        let (program, workdir) = (&self.request.entrypoint, &spec.working_directory);
        eprintln!("ff: {path} is a HAI job: running {program} in {workdir} on {nodes}; it can be preempted");
        if !self.request.ignored.is_empty() {
            eprintln!("ff: ignored: {}", self.request.ignored.join(", "));
        }
    }
}

/// The text of a file with a YAML extension. `None` for other files and for scripts.
fn read(path: &Path) -> Result<Option<String>> {
    let extension = path.extension().map(|e| e.to_string_lossy().to_lowercase());
    if !matches!(extension.as_deref(), Some("yml" | "yaml")) {
        return Ok(None);
    }
    let bytes = input::read(path, input::MAX_SCRIPT)?;
    if bytes.starts_with(b"#!") {
        return Ok(None);
    }
    let text = firefly_types::text::decode(&bytes);
    Ok(Some(text.map_err(|e| Usage(format!("{}: {e}", path.display())))?))
}

/// The job's bash script. `overridden` names the variables that the command line sets.
fn script(request: &file::Request, overridden: &[&str]) -> String {
    let mut text = VARIABLES.to_owned();
    text += &format!("export MARSV2_WHOLE_LIFE_STATE=\"${{FIREFLY_RESUME_STEP:-{}}}\"\n", request.life_state);
    for (name, value) in request.environments.iter().filter(|(name, _)| !overridden.contains(&name.as_str()))
    {
        text += &format!("export {name}={}\n", word(value));
    }
    let program = &request.entrypoint;
    let extension = Path::new(program).extension().and_then(|e| e.to_str());
    let with = match extension {
        _ if request.is_program => "",
        Some("sh") => "bash ",
        _ if request.image.is_some() => "\"$(command -v python || echo python3)\" ",
        _ if is_in_path("python") => "python ",
        _ => "python3 ",
    };
    // A program without a directory is in the workspace.
    let at = if with.is_empty() && !program.contains('/') { "./" } else { "" };
    text + format!("{with}{at}{program} {}", request.parameters).trim_end()
}

/// Quotes a value as one shell word. HAI passes values to a shell unquoted, so some already contain quotes or
/// variables.
fn word(value: &str) -> String {
    let is_for_shell = value.contains(['\'', '"', '$', '\\']);
    if is_for_shell && shlex::split(value).is_some_and(|words| words.len() == 1) {
        return value.to_owned();
    }
    shlex::try_quote(value).map_or_else(|_| String::new(), std::borrow::Cow::into_owned)
}

fn is_in_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_script_sets_the_file_variables_that_are_not_overridden() {
        let variables =
            [("A", "x y"), ("B", "'x y'"), ("C", "$HOME/x"), ("D", "it's"), ("E", "a&b"), ("F", "")];
        let request = file::Request {
            entrypoint: "job.sh".into(),
            parameters: "\"$A\" $MASTER_IP".into(),
            environments: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            life_state: 7,
            ..file::Request::default()
        };
        let dir = tempfile::tempdir().unwrap();
        let program = "echo \"$1|$2|$B|$C|$D|$E|$F|$MARSV2_WHOLE_LIFE_STATE\"";
        std::fs::write(dir.path().join("job.sh"), program).unwrap();
        let run = |overridden: &[&str], resume: &str| {
            let mut bash = std::process::Command::new("/bin/bash");
            bash.args(["-c", &script(&request, overridden)]).current_dir(dir.path()).env_clear();
            let path = std::env::var_os("PATH").unwrap_or_default();
            bash.env("PATH", path).env("HOME", "/h").env("MASTER_ADDR", "n1").env("E", "mine");
            let output = bash.env("FIREFLY_RESUME_STEP", resume).output().unwrap();
            String::from_utf8(output.stdout).unwrap()
        };
        assert_eq!(run(&[], ""), "x y|n1|x y|/h/x|it's|a&b||7\n");
        assert_eq!(run(&["E"], "9"), "x y|n1|x y|/h/x|it's|mine||9\n");
        let program = file::Request { is_program: true, entrypoint: "train".into(), ..request };
        assert!(script(&program, &[]).ends_with("\n./train \"$A\" $MASTER_IP"));
    }

    #[test]
    fn only_yaml_files_are_job_files() {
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
