//! The names of a job's output files.

use std::path::PathBuf;

/// The values of the placeholders in the name of a job's output file.
#[derive(Debug)]
pub struct OutputNames<'a> {
    pub job: u64,
    /// The array's id, and the job's index.
    pub array: Option<(u64, u32)>,
    pub name: &'a str,
    pub user: &'a str,
}

/// The process that writes an output file.
#[derive(Debug)]
pub struct OutputSource<'a> {
    /// Whether it is a batch script, and not a task of a step.
    pub is_script: bool,
    pub task: u32,
    /// The index of its node in the job.
    pub node: u32,
    pub host: &'a str,
}

impl OutputNames<'_> {
    /// The file that the job's batch script writes on `host`.
    pub fn expand(&self, pattern: &str, host: &str) -> PathBuf {
        self.expand_for(pattern, &OutputSource { is_script: true, task: 0, node: 0, host })
    }

    /// Expands Slurm's filename placeholders: `%j` job, `%A` array, `%a` array index, `%x` job name,
    /// `%u` user, `%t` task, `%n` node index, `%N` host, `%%`. A number after `%` pads with zeros.
    pub fn expand_for(&self, pattern: &str, source: &OutputSource<'_>) -> PathBuf {
        let (array, index) = self.array.unwrap_or((self.job, 0));
        let mut name = String::with_capacity(pattern.len());
        let mut rest = pattern;
        while let Some(at) = rest.find('%') {
            name.push_str(&rest[..at]);
            let placeholder = &rest[at + 1..];
            let digits = placeholder.find(|c: char| !c.is_ascii_digit()).unwrap_or(placeholder.len());
            let width = placeholder[..digits].parse::<usize>().unwrap_or(0).min(10);
            let number = |n: u64| format!("{n:0width$}");
            let value = match placeholder[digits..].chars().next() {
                Some('%') => "%".to_owned(),
                Some('j' | 'J') => number(self.job),
                Some('A') => number(array),
                Some('a') => number(index.into()),
                Some('s') if source.is_script => "batch".to_owned(),
                Some('s') => number(0),
                Some('t') => number(source.task.into()),
                Some('n') => number(source.node.into()),
                // The name must stay a single path component.
                Some('x') => self.name.replace('/', "_"),
                Some('u') => self.user.to_owned(),
                Some('N') => source.host.split('.').next().unwrap_or_default().to_owned(),
                _ => {
                    name.push('%');
                    rest = placeholder;
                    continue;
                }
            };
            name.push_str(&value);
            rest = &placeholder[digits + 1..];
        }
        name.push_str(rest);
        PathBuf::from(name)
    }
}
