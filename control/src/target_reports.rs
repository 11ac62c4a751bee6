//! Omission of unchanged target reports, which are most of a heartbeat's bytes.

use firefly_proto::mgmtd::{HeartbeatRequest, TargetReport};
use firefly_types::{ErrorKind, WireError};

/// The last target reports of one node. The node and the manager each keep a copy.
#[derive(Default, Debug)]
pub struct TargetReports {
    incarnation: u64,
    version: u64,
    targets: Vec<TargetReport>,
}

impl TargetReports {
    /// On the node: numbers the request's reports, and removes them if that is the `confirmed` version.
    pub(crate) fn omit(&mut self, request: &mut HeartbeatRequest, confirmed: u64) {
        if request.targets != self.targets {
            self.version += 1;
            self.targets.clone_from(&request.targets);
        }
        request.targets_version = self.version;
        request.omits_targets = confirmed == self.version && !self.targets.is_empty();
        if request.omits_targets {
            request.targets.clear();
        }
    }

    /// On the manager: puts omitted reports back, or keeps those that were sent.
    pub fn restore(&mut self, request: &mut HeartbeatRequest) -> Result<(), WireError> {
        if !request.omits_targets {
            (self.incarnation, self.version) = (request.incarnation, request.targets_version);
            self.targets.clone_from(&request.targets);
        } else if (self.incarnation, self.version) == (request.incarnation, request.targets_version) {
            request.targets.clone_from(&self.targets);
        } else {
            let message = "the heartbeat omits target reports that this manager lacks: send them again";
            return Err(WireError::new(ErrorKind::Unavailable, message));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heartbeat(used_bytes: u64) -> HeartbeatRequest {
        let targets = vec![TargetReport { used_bytes, ..TargetReport::default() }];
        HeartbeatRequest { targets, ..HeartbeatRequest::default() }
    }

    #[test]
    fn only_confirmed_reports_are_omitted_and_only_those_are_restored() {
        let (mut node, mut manager) = (TargetReports::default(), TargetReports::default());
        for (used, confirmed, is_omitted) in
            [(5, 0, false), (5, 0, false), (5, 1, true), (6, 1, false), (6, 2, true)]
        {
            let mut request = heartbeat(used);
            node.omit(&mut request, confirmed);
            assert_eq!(request.targets.is_empty(), is_omitted);
            assert_eq!(
                TargetReports::default().restore(&mut request.clone()).is_err(),
                is_omitted,
                "a new leader"
            );
            if is_omitted {
                manager.restore(&mut HeartbeatRequest { incarnation: 9, ..request.clone() }).unwrap_err();
            }
            manager.restore(&mut request).unwrap();
            assert_eq!(request.targets, heartbeat(used).targets);
        }
    }
}
