//! The results of jobs side by side: their differing arguments, and the values that they have logged.

use firefly_proto::scheduler::{RankTrace, TraceEvent, TraceRequest};
use firefly_types::trace::{ARGUMENTS, VALUE};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The track whose events are named `step N`.
pub(crate) const STEPS_TRACK: &str = "steps";
/// Words in the names of metrics that should be low, and of those that should be high.
const LOW_WORDS: &str = "loss error err perplexity ppl nll bpb wer cer mse mae rmse fid";
const HIGH_WORDS: &str =
    "accuracy acc f1 auc auroc precision recall bleu rouge rougel reward rewards return iou miou map top";

/// The summary of one metric. `min` and `max` are of its finite values.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Scalar {
    pub last: f64,
    pub min: f64,
    pub max: f64,
    /// The first steps with these values, if they are known.
    pub min_step: Option<u64>,
    pub max_step: Option<u64>,
    /// `min` or `max`, if the metric's name says which is better.
    pub best: Option<&'static str>,
}

/// One job over all its attempts.
#[derive(Clone, Debug, Default, Serialize)]
pub struct JobResult {
    pub job: String,
    pub state: String,
    /// An option and its value are one entry.
    pub arguments: Vec<String>,
    pub step: Option<u64>,
    pub metrics: BTreeMap<String, Scalar>,
    /// Why some values are unavailable.
    pub missing: BTreeSet<String>,
}

pub(crate) fn step_number(event: &TraceEvent) -> Option<u64> {
    event.name.strip_prefix("step ")?.parse().ok()
}

/// The step that was recorded with a metric's value, if any.
pub(crate) fn value_step(event: &TraceEvent) -> Option<u64> {
    event.duration_ns.checked_sub(1)
}

fn best(name: &str) -> Option<&'static str> {
    let name = name.to_lowercase();
    let has = |words: &str| {
        let is_listed = |word: &str| {
            words.split(' ').any(|listed| listed == word || (listed == "loss" && word.ends_with(listed)))
        };
        let mut own = name.split(|c: char| !c.is_alphanumeric());
        own.any(|word| is_listed(word) || is_listed(word.trim_end_matches(|c: char| c.is_ascii_digit())))
    };
    has(LOW_WORDS)
        .then_some("min")
        .or(has(HIGH_WORDS).then_some("max"))
        .filter(|_| !has("neg negative scale weight std var variance"))
}

fn with_values(words: impl Iterator<Item = String>) -> Vec<String> {
    let is_option = |word: &str| word.starts_with('-') && word.parse::<f64>().is_err();
    let mut arguments: Vec<String> = Vec::new();
    for word in words {
        match arguments.last_mut().filter(|last| is_option(last) && !is_option(&word) && !word.contains('='))
        {
            Some(option) => *option += &format!(" {word}"),
            None => arguments.push(word),
        }
    }
    arguments
}

impl JobResult {
    /// The limit on the jobs whose traces are fetched at once. A node that is down delays its jobs by a timeout.
    pub const MAX_CONCURRENT_REQUESTS: usize = 8;

    /// The request for the traces of [`Self::new`].
    pub fn request(job: String) -> TraceRequest {
        TraceRequest { job, ranks: vec![0], summary: true }
    }

    /// The result of rank 0. The other ranks add only the metrics that it lacks, such as a pipeline's loss.
    pub fn new(job: String, state: &str, traces: &[RankTrace]) -> Self {
        let (first, others): (Vec<_>, Vec<_>) = traces.iter().partition(|trace| trace.rank == 0);
        let (mut result, mut others) =
            (Self::of_rank(job, state, &first), Self::of_rank(String::new(), state, &others));
        others.metrics.append(&mut result.metrics);
        result.missing.append(&mut others.missing);
        Self { metrics: others.metrics, ..result }
    }

    fn of_rank(job: String, state: &str, traces: &[&RankTrace]) -> Self {
        let missing = traces
            .iter()
            .map(|trace| trace.missing.clone())
            .filter(|cause| !cause.is_empty() && state != "starting");
        let mut result = Self { job, state: state.into(), missing: missing.collect(), ..Self::default() };
        let mut lanes: Vec<_> = traces.iter().flat_map(|trace| &trace.lanes).collect();
        lanes.sort_by_key(|lane| lane.events.last().map(|event| event.begin_unix_ns));
        for lane in lanes {
            if let Some(name) = lane.name.strip_prefix(VALUE) {
                result.add_values(name, &lane.events);
            } else if lane.name == ARGUMENTS {
                let words = lane.events.chunk_by(|a, b| a.bytes == b.bytes);
                result.arguments =
                    with_values(words.map(|word| word.iter().map(|piece| &*piece.name).collect()));
            } else if lane.name == "omitted metrics" {
                result.missing.insert("it logs more metrics than the probe keeps".into());
            } else if lane.name == STEPS_TRACK {
                result.step = lane.events.last().and_then(step_number);
            }
        }
        let has_several_commands = |trace: &&RankTrace| {
            let lanes = trace.lanes.iter().filter(|lane| lane.name == ARGUMENTS);
            BTreeSet::from_iter(lanes.map(|lane| Vec::from_iter(lane.events.iter().map(|piece| &piece.name))))
                .len()
                > 1
        };
        // The best value may be of another trainer than the last.
        if traces.iter().any(has_several_commands) {
            result.arguments.clear();
            result
                .missing
                .insert("it ran trainers with different arguments, whose values are combined".into());
        }
        result
    }

    /// A track with averaged points ends with its exact minimum, maximum and last value.
    fn add_values(&mut self, name: &str, events: &[TraceEvent]) {
        let (last, min, max) = (f64::NAN, f64::NAN, f64::NAN);
        let empty = Scalar { last, min, max, min_step: None, max_step: None, best: best(name) };
        let scalar = self.metrics.entry(name.into()).or_insert(empty);
        for event in events {
            let (value, step) = (f64::from_bits(event.bytes), value_step(event));
            scalar.last = value;
            if value.is_finite() && (scalar.min.is_nan() || (value, step) < (scalar.min, scalar.min_step)) {
                (scalar.min, scalar.min_step) = (value, step);
            }
            if value.is_finite() && (scalar.max.is_nan() || (-value, step) < (-scalar.max, scalar.max_step)) {
                (scalar.max, scalar.max_step) = (value, step);
            }
        }
    }

    /// Removes the arguments that are equal in all of several jobs. Masked ones may differ, so they stay.
    pub fn keep_differences(results: &mut [Self]) {
        let lists = results.iter().map(|result| &result.arguments).filter(|list| !list.is_empty());
        // A value without an option is identified by its position.
        let key = |(position, argument): (usize, &String)| {
            (argument.clone(), (!argument.starts_with('-') && !argument.contains('=')).then_some(position))
        };
        let sets = lists.map(|list| list.iter().enumerate().map(key).collect::<BTreeSet<_>>());
        let common = sets.reduce(|a, b| &a & &b).filter(|_| results.len() > 1).unwrap_or_default();
        for result in results {
            let own = result
                .arguments
                .iter()
                .enumerate()
                .map(key)
                .filter(|key| !common.contains(key) || key.0.contains("***"));
            result.arguments = own.map(|(argument, _)| argument).collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::scheduler::TraceLane;

    #[test]
    fn the_last_value_is_of_the_latest_attempt_and_the_best_of_any() {
        let attempt = |begin_unix_ns, values: &[f64]| {
            let event =
                |value: &f64| TraceEvent { begin_unix_ns, bytes: value.to_bits(), ..Default::default() };
            let lane = TraceLane {
                name: "value: eval_loss".into(),
                pid: 1,
                events: values.iter().map(event).collect(),
            };
            RankTrace { lanes: vec![lane], ..Default::default() }
        };
        let result =
            JobResult::new("j1".into(), "", &[attempt(2, &[f64::NAN, 2.0]), attempt(1, &[3.0, 1.0])]);
        let expected =
            Scalar { last: 2.0, min: 1.0, max: 3.0, min_step: None, max_step: None, best: Some("min") };
        assert_eq!(result.metrics["eval_loss"], expected);
    }

    #[test]
    fn the_last_rank_adds_only_missing_metrics_and_extremes_have_their_first_steps() {
        let lane = |name: &str, values: &[f64]| {
            let event = |(duration_ns, value): (u64, &f64)| TraceEvent {
                duration_ns,
                bytes: value.to_bits(),
                ..Default::default()
            };
            TraceLane {
                name: format!("{VALUE}{name}"),
                pid: 1,
                events: (1..).zip(values).map(event).collect(),
            }
        };
        let rank = |rank, lanes| RankTrace { rank, lanes, ..Default::default() };
        let last = rank(9, vec![lane("loss", &[3.0, 1.0, 1.0, 3.0]), lane("time", &[9.0])]);
        let metrics = JobResult::new("j1".into(), "", &[last, rank(0, vec![lane("time", &[2.0])])]).metrics;
        assert_eq!((metrics["loss"].min_step, metrics["loss"].max_step), (Some(1), Some(0)));
        assert_eq!(metrics["time"].max, 2.0);
    }

    #[test]
    fn only_whole_words_say_which_value_is_best() {
        let names = ["Loss/val", "top5_error", "val_acc1", "eval_f1", "power", "learning_rate"];
        assert_eq!(names.map(best), [Some("min"), Some("min"), Some("max"), Some("max"), None, None]);
        assert_eq!(["reward", "reward_std", "frac_reward_zero_std"].map(best), [Some("max"), None, None]);
    }

    #[test]
    fn options_differ_with_their_values_and_other_words_with_their_positions() {
        let mut results =
            ["a.py 1 2 --lr 1 --wd -2 --bf16 x=1", "a.py 2 1 --lr 1 --wd -3 x=1", ""].map(|line| JobResult {
                arguments: with_values(line.split_whitespace().map(String::from)),
                ..JobResult::default()
            });
        JobResult::keep_differences(&mut results);
        assert_eq!(
            results.map(|result| result.arguments.join(" ")),
            ["1 2 --wd -2 --bf16", "2 1 --wd -3", ""]
        );
    }
}
