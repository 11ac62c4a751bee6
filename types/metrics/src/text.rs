//! The Prometheus exposition formats, encoded by `prometheus-client`.

use crate::{Kind, Metric, Sample, Value};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeLabelSet, LabelSetEncoder, MetricEncoder, NoLabelSet, prometheus_text, text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::fmt;

/// An exposition format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The Prometheus text format 0.0.4, which is the default.
    Text,
    /// OpenMetrics 1.0.
    OpenMetrics,
}

impl Format {
    /// The format for a client that sends this `Accept` header.
    pub fn accepted(accept: &str) -> Self {
        if accept.contains("application/openmetrics-text") { Self::OpenMetrics } else { Self::Text }
    }

    /// The `Content-Type` header.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Text => prometheus_text::CONTENT_TYPE,
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// Values by their labels. If two samples have the same labels, the later one wins.
type Values = BTreeMap<Vec<String>, Value>;

#[derive(Debug)]
struct Snapshot(BTreeMap<&'static str, (&'static Metric, Values)>);

/// Encodes all samples.
pub fn encode(samples: Vec<Sample>, format: Format) -> String {
    let mut all: BTreeMap<&'static str, (&'static Metric, Values)> = BTreeMap::new();
    for Sample { metric, labels, value } in samples {
        all.entry(metric.name).or_insert_with(|| (metric, Values::new())).1.insert(labels, value);
    }
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Snapshot(all)));
    let mut out = String::new();
    let written = match format {
        Format::Text => prometheus_text::encode(&mut out, &registry),
        Format::OpenMetrics => text::encode(&mut out, &registry),
    };
    written.expect("a string takes everything");
    out
}

struct Labels<'a>(&'static [&'static str], &'a [String]);

impl EncodeLabelSet for Labels<'_> {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> fmt::Result {
        let pairs: Vec<(&str, &str)> =
            self.0.iter().copied().zip(self.1.iter().map(String::as_str)).collect();
        pairs.encode(encoder)
    }
}

impl Collector for Snapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (metric, values) in self.0.values() {
            let kind = match metric.kind {
                Kind::Gauge => MetricType::Gauge,
                Kind::Counter => MetricType::Counter,
                Kind::Histogram => MetricType::Histogram,
            };
            // The library appends the suffix again.
            let name = metric.name.strip_suffix("_total").unwrap_or(metric.name);
            let mut family = encoder.encode_descriptor(name, metric.help, None, kind)?;
            for (labels, value) in values {
                if labels.is_empty() {
                    write(metric.kind, value, &mut family)?;
                } else {
                    let labels = Labels(metric.labels, labels);
                    write(metric.kind, value, &mut family.encode_family(&labels)?)?;
                }
            }
        }
        Ok(())
    }
}

fn write(kind: Kind, value: &Value, encoder: &mut MetricEncoder<'_>) -> fmt::Result {
    match value {
        // Most values are integers, which are half as long without a fraction.
        Value::Number(number) => match (kind, number.fract() == 0.0 && (0.0..9e15).contains(number)) {
            (Kind::Counter, true) => encoder.encode_counter::<NoLabelSet, u64, f64>(&(*number as u64), None),
            (Kind::Counter, false) => encoder.encode_counter::<NoLabelSet, f64, f64>(number, None),
            (_, true) => encoder.encode_gauge(&(*number as u64)),
            (_, false) => encoder.encode_gauge(number),
        },
        Value::Histogram(histogram) => {
            let bounds = histogram.bounds().chain([f64::INFINITY]);
            let counts = histogram.counts.iter().copied().chain(std::iter::repeat(0));
            let buckets: Vec<(f64, u64)> = bounds.zip(counts).collect();
            encoder.encode_histogram::<NoLabelSet>(histogram.seconds, histogram.count(), &buckets, None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Timing;
    use crate::names::{CHAINS, CPU, MOUNT, REQUESTS};
    use proptest::prelude::*;
    use std::time::Duration;

    #[test]
    fn both_formats_contain_the_samples() {
        let timing = Timing::default();
        timing.took(Duration::from_millis(2));
        let samples = || {
            vec![
                CHAINS.counts(&["whole"], 7),
                CPU.is(&[], 1.5),
                CHAINS.counts(&["whole"], 8),
                REQUESTS.histogram(&["storage", "read"], timing.snapshot()),
            ]
        };
        let text = encode(samples(), Format::Text);
        for line in [
            "# TYPE firefly_chains gauge",
            "firefly_chains{health=\"whole\"} 8",
            "# TYPE process_cpu_seconds_total counter",
            "process_cpu_seconds_total 1.5",
            "firefly_request_duration_seconds_bucket{role=\"storage\",method=\"read\",le=\"0.001\"} 0",
            "firefly_request_duration_seconds_bucket{role=\"storage\",method=\"read\",le=\"0.003\"} 1",
            "firefly_request_duration_seconds_bucket{role=\"storage\",method=\"read\",le=\"+Inf\"} 1",
            "firefly_request_duration_seconds_sum{role=\"storage\",method=\"read\"} 0.002",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
        let open = encode(samples(), Format::OpenMetrics);
        assert!(open.contains("# TYPE process_cpu_seconds counter\n") && open.ends_with("# EOF\n"), "{open}");
    }

    /// Unescapes a label value as Prometheus does.
    fn unescaped(text: &str) -> Option<String> {
        let (mut out, mut rest) = (String::new(), text.chars());
        loop {
            match rest.next()? {
                '"' => return Some(out),
                '\\' => match rest.next()? {
                    'n' => out.push('\n'),
                    other => out.push(other),
                },
                '\n' => return None,
                other => out.push(other),
            }
        }
    }

    proptest! {
        #[test]
        fn label_values_are_escaped(path in "(\\PC|[\"\\\\\n}{,=])*") {
            for format in [Format::Text, Format::OpenMetrics] {
                let text = encode(vec![MOUNT.is(&[&path], 1.0)], format);
                let (_, value) = text.split_once("{mountpoint=\"").unwrap();
                prop_assert_eq!(unescaped(value), Some(path.clone()), "{}", text);
                prop_assert_eq!(text.lines().filter(|line| !line.starts_with('#')).count(), 1, "{}", text);
            }
        }
    }
}
