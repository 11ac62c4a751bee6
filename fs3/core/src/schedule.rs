//! Snapshot schedules: when a rule takes a snapshot, and which of its snapshots expire.
//!
//! Both decisions follow from the snapshots that exist, so a failover loses nothing. Missed periods are not made up for.
//! Retention counts snapshots and ignores their age, so only a new snapshot makes an old one expire.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

/// The interval of the rule `hourly`, in seconds like all times here.
pub const HOUR: u64 = 3600;
/// The interval of the rule `daily`. Days begin at midnight UTC.
pub const DAY: u64 = 24 * HOUR;
/// The interval of the rule `weekly`. Weeks begin on Monday.
pub const WEEK: u64 = 7 * DAY;
/// The mean length of a month. As an interval, it stands for calendar months.
pub const MONTH: u64 = 2_629_746;

/// Each snapshot briefly stops the writers of its tree.
const MIN_INTERVAL: u64 = 60;
const MAX_INTERVAL: u64 = 366 * DAY;
const MAX_RULES: usize = 8;
const MAX_RULE_NAME: usize = 32;
/// For all rules together. It is below the limit on one user's snapshots, because a snapshot is taken before one expires.
const MAX_KEPT: u64 = 1000;

/// One snapshot in each period of `interval_s`, of which the newest `keep` are retained.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rule {
    /// The end of its snapshots' names.
    pub name: String,
    /// The length of a period.
    pub interval_s: u64,
    /// The number of snapshots to retain.
    pub keep: u32,
}

/// The clocks of the leader.
#[derive(Clone, Copy, Debug)]
pub struct Clocks {
    /// Seconds since 1970. This clock may jump.
    pub wall: u64,
    /// Monotonic seconds since the server became the leader.
    pub uptime: u64,
    /// The uptime at which this leader last took a snapshot for the rule.
    pub last_taken: Option<u64>,
}

/// Returns why these rules cannot form a schedule.
pub fn check(rules: &[Rule]) -> Result<(), String> {
    if rules.len() > MAX_RULES {
        return Err(format!("a schedule can have at most {MAX_RULES} rules"));
    }
    for (nth, Rule { name, interval_s, keep }) in rules.iter().enumerate() {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if !is_plain || !(1..=MAX_RULE_NAME).contains(&name.len()) {
            return Err(format!(
                "invalid rule name {name:?}: use 1 to {MAX_RULE_NAME} letters, digits or '-'"
            ));
        }
        if rules[..nth].iter().any(|other| other.name == *name) {
            return Err(format!("the rule {name} is given twice"));
        }
        if !(MIN_INTERVAL..=MAX_INTERVAL).contains(interval_s) {
            return Err(format!("the interval of the rule {name} must be from 1 minute to 366 days"));
        }
        if *keep == 0 {
            return Err(format!("the rule {name} must keep at least one snapshot"));
        }
    }
    if rules.iter().map(|rule| u64::from(rule.keep)).sum::<u64>() > MAX_KEPT {
        return Err(format!("a schedule can keep at most {MAX_KEPT} snapshots"));
    }
    Ok(())
}

/// The date and time in UTC. The calendar ends with the year 9999.
fn utc(time: u64) -> DateTime {
    let timestamp = i64::try_from(time).ok().and_then(|time| Timestamp::from_second(time).ok());
    Offset::UTC.to_datetime(timestamp.unwrap_or(Timestamp::MAX))
}

impl Rule {
    fn period(&self, time: u64) -> u64 {
        match self.interval_s {
            MONTH => {
                let date = utc(time);
                12 * date.year() as u64 + date.month() as u64
            }
            // 1970 began on a Thursday.
            WEEK => time.saturating_add(3 * DAY) / WEEK,
            interval => time / interval.max(1),
        }
    }

    /// Whether to take a snapshot now. `taken` has the times of the rule's snapshots, in the order of their creation.
    pub fn is_due(&self, taken: &[u64], clocks: Clocks) -> bool {
        let (Clocks { wall, uptime, last_taken }, min_gap) = (clocks, self.interval_s / 2);
        // A jump of the wall clock does not shorten the gap.
        if last_taken.is_some_and(|last| uptime.saturating_sub(last) < min_gap) {
            return false;
        }
        let Some(newest) = taken.last() else { return true };
        let is_current = |time: &u64| self.period(*time) == self.period(wall);
        // An older snapshot of this period means that the clock was set back, or that leaders disagree about the time. The
        // wait keeps a series of failovers from taking one snapshot each.
        !is_current(newest)
            && newest.abs_diff(wall) >= min_gap
            && (uptime >= min_gap || !taken.iter().any(is_current))
    }

    /// The expired ones among the rule's snapshots, which are in the order of their creation.
    pub fn expired<'a, T>(&self, taken: &'a [T]) -> &'a [T] {
        &taken[..taken.len().saturating_sub(self.keep as usize)]
    }

    /// The name of a snapshot that is taken at `time`. Names sort by time.
    pub fn snapshot_name(&self, time: u64) -> String {
        format!("{}-{}", utc(time).strftime("%FT%H%M%SZ"), self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// 2026-12-31, a Thursday, at midnight.
    const START: u64 = 1_798_675_200;
    const POLL: u64 = 60;

    fn rule(interval_s: u64, keep: u32) -> Rule {
        Rule { name: "r".into(), interval_s, keep }
    }

    /// A worker with one rule, in real time.
    struct Worker {
        rule: Rule,
        now: u64,
        /// The error of the leader's wall clock.
        offset: i64,
        leader_since: u64,
        last_taken: Option<u64>,
        /// The wall-clock times of the snapshots that exist.
        kept: Vec<u64>,
        /// The real times of all snapshots.
        log: Vec<u64>,
    }

    impl Worker {
        fn new(rule: Rule, now: u64) -> Self {
            Self { rule, now, offset: 0, leader_since: now, last_taken: None, kept: vec![], log: vec![] }
        }

        fn fail_over(&mut self) {
            (self.leader_since, self.last_taken) = (self.now, None);
        }

        /// With `succeeds` off, every snapshot fails.
        fn run(&mut self, duration: u64, succeeds: bool) {
            for _ in 0..duration / POLL {
                let (wall, uptime) =
                    (self.now.saturating_add_signed(self.offset), self.now - self.leader_since);
                if self.rule.is_due(&self.kept, Clocks { wall, uptime, last_taken: self.last_taken })
                    && succeeds
                {
                    self.kept.push(wall);
                    self.log.push(self.now);
                    self.last_taken = Some(uptime);
                }
                self.kept.drain(..self.rule.expired(&self.kept).len());
                assert_eq!(self.kept.len(), self.log.len().min(self.rule.keep as usize));
                self.now += POLL;
            }
        }

        fn shortest_gap(&self) -> u64 {
            self.log.windows(2).map(|pair| pair[1] - pair[0]).min().unwrap_or(u64::MAX)
        }
    }

    fn offset() -> impl Strategy<Value = i64> {
        prop_oneof![-7200..7200i64, -40_000_000..40_000_000i64]
    }

    proptest! {
        #[test]
        fn failovers_downtime_and_failures_cause_no_burst(
            keep in 1..5u32,
            steps in prop::collection::vec((0..3u8, 0..3 * HOUR), 1..30),
        ) {
            let mut worker = Worker::new(rule(HOUR, keep), START);
            for (kind, duration) in steps {
                if kind == 0 {
                    worker.now += duration * (duration % 3);
                    worker.fail_over();
                }
                worker.run(duration, kind != 1);
            }
            prop_assert!(worker.shortest_gap() >= HOUR / 2);
            prop_assert!(worker.log.is_sorted_by(|a, b| a / HOUR < b / HOUR), "two in one period");
        }

        #[test]
        fn a_jumping_clock_causes_no_burst_and_no_long_gap(
            keep in 1..30u32,
            steps in prop::collection::vec((offset(), 0..3 * HOUR), 1..30),
        ) {
            let mut worker = Worker::new(rule(HOUR, keep), START);
            for (offset, duration) in steps {
                worker.offset = offset;
                worker.run(duration, true);
                let count = worker.log.len();
                prop_assert!(duration < 2 * HOUR + 2 * POLL || worker.now - worker.log[count - 1] <= 2 * HOUR + POLL);
            }
            prop_assert!(worker.shortest_gap() >= HOUR / 2);
        }

        #[test]
        fn leaders_that_disagree_about_the_time_cause_no_burst(offset in offset(), term in 1..20u64, start in 0..HOUR) {
            let mut worker = Worker::new(rule(HOUR, 24), START + start);
            for nth in 0..HOUR / (term * POLL) {
                worker.offset = if nth % 2 == 0 { 0 } else { offset };
                worker.fail_over();
                worker.run(term * POLL, true);
            }
            // An hour touches two periods on each clock.
            prop_assert!(worker.log.len() <= 4, "{:?}", worker.log);
        }

        #[test]
        fn names_sort_by_time(a in 0..1u64 << 37, b in 0..1u64 << 37) {
            prop_assert_eq!(rule(HOUR, 1).snapshot_name(a).cmp(&rule(HOUR, 1).snapshot_name(b)), a.cmp(&b));
        }
    }

    #[test]
    fn periods_follow_the_calendar() {
        let names = |interval, days| {
            let mut worker = Worker::new(rule(interval, 9), START - 20 * DAY + 60);
            worker.run(days * DAY, true);
            worker.kept.iter().map(|time| worker.rule.snapshot_name(*time)).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(names(DAY, 1), "2026-12-11T000100Z-r 2026-12-12T000000Z-r");
        assert_eq!(names(WEEK, 11), "2026-12-11T000100Z-r 2026-12-14T120100Z-r 2026-12-21T000000Z-r");
        assert_eq!(names(MONTH, 53), "2026-12-11T000100Z-r 2027-01-01T000000Z-r 2027-02-01T000000Z-r");
        let dates = [0, 951_782_400, 4_107_542_400].map(|time| utc(time).date().to_string());
        assert_eq!(dates, ["1970-01-01", "2000-02-29", "2100-03-01"]);
    }

    #[test]
    fn invalid_rules_are_refused() {
        let named = |name: &str| Rule { name: name.into(), ..rule(HOUR, 500) };
        assert_eq!(check(&[named("a"), named("every-5m")]), Ok(()));
        let single =
            [rule(59, 1), rule(u64::MAX, 1), rule(HOUR, 0), named(""), named("a/b")].map(|one| vec![one]);
        for rules in single.into_iter().chain([vec![named("a"); 2], ["a", "b", "c"].map(named).into()]) {
            assert!(check(&rules).is_err(), "{rules:?}");
        }
    }
}
