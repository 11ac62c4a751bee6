//! The destination of a job's complete output, and the notices that mark a gap in its log.

use firefly_proto::scheduler::{JobSpec, LogChunk};

/// The start of a shim's notice that no command reads its rank's output.
pub const DETACHED_NOTICE: &str = "ff: no command is attached to this rank";
/// The start of the scheduler's notice that it has ended a job's input, because the sender has disconnected.
pub const INPUT_CUT_NOTICE: &str = "standard input was closed early";

/// Where a job's complete output goes, apart from the files that the job names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OutputMode {
    /// To the job's default output file.
    File,
    /// To the command that submitted the job, and to the default output file once that command has gone.
    Attached,
}

impl OutputMode {
    /// The mode is a label of the job, because a scheduler of 0.5.0 would drop a new field.
    pub const LABEL: &str = "output_mode";

    pub fn of(spec: &JobSpec) -> Option<Self> {
        let name = spec.labels.get(Self::LABEL)?;
        [Self::File, Self::Attached].into_iter().find(|mode| mode.name() == name)
    }

    pub fn apply(self, mut spec: JobSpec) -> JobSpec {
        spec.labels.insert(Self::LABEL.into(), self.name().into());
        spec
    }

    fn name(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::Attached => "attached",
        }
    }
}

/// The name of the default output file. `array` is the array's ID and the job's index.
pub fn default_output_name(job: u64, array: Option<(u64, u32)>) -> String {
    array.map_or_else(|| format!("ff-{job}.out"), |(array, index)| format!("ff-{array}_{index}.out"))
}

/// Whether a line of a job's log says that the log may differ from the job's output.
pub fn is_gap_notice(chunk: &LogChunk) -> bool {
    let starts = |text: &str| chunk.line.starts_with(text.as_bytes());
    let ends = |text: &str| starts("[") && chunk.line.ends_with(text.as_bytes());
    if chunk.is_system {
        return starts("the start of this log was truncated") || starts("output is being dropped");
    }
    chunk.is_stderr
        && (starts(DETACHED_NOTICE) || ends("the log was full]") || ends("bytes of output were lost here]"))
}
