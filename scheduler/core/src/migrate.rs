//! The conversion of event logs that earlier releases have written. Logs are immutable, so it happens in the decoder.
//!
//! The daemon converts the journal in `journal::migrate`.

use crate::event::{Decision, Event};
use crate::replay::{Entry, decisions_with_specs};
use crate::time::Now;
use serde::{Deserialize, Deserializer};

/// Releases 0.4.0 and 0.5.0 wrote the events that their predecessor did not know under a key of their own, beside a tick.
#[derive(Deserialize)]
struct StoredEntry {
    now: Now,
    event: Event,
    observation: Option<Event>,
    fence: Option<Event>,
    #[serde(deserialize_with = "decisions_with_specs")]
    decisions: Vec<Decision>,
}

impl<'de> Deserialize<'de> for Entry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let StoredEntry { now, event, observation, fence, decisions } =
            StoredEntry::deserialize(deserializer)?;
        Ok(Self { now, event: observation.or(fence).unwrap_or(event), decisions })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_beside_a_tick_is_read_as_that_event() {
        for (key, event) in [
            ("observation", r#"{"Observed":{"job":1,"epoch":1,"observation":{"Activity":{"step":1}}}}"#),
            ("fence", r#"{"AttemptFenced":{"job":1,"epoch":1,"is_enforced":true}}"#),
        ] {
            let line =
                |event: &str| format!(r#"{{"now":{{"mono":1,"unix_ms":1}},"event":{event},"decisions":[]}}"#);
            let entry: Entry = serde_json::from_str(&line(&format!(r#""Tick","{key}":{event}"#))).unwrap();
            assert_eq!(serde_json::to_string(&entry).unwrap(), line(event));
            assert_eq!(serde_json::from_str::<Entry>(&line(event)).unwrap(), entry);
        }
    }
}
