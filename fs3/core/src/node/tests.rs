use super::*;
use PublicState::{LastSrv, Offline, Serving, Syncing, Waiting};
use firefly_types::ChainId;

const ONE: TargetId = TargetId(1);
const PAUSE: Duration = Duration::from_secs(1);

fn table(version: u64, state: PublicState) -> Table {
    let chain = ChainView {
        write_during_resync: true,
        id: ChainId(7),
        version: ChainVersion(version),
        serving: vec![ONE],
        syncing: None,
        min_write_replicas: 1,
    };
    let member = Member { target: ONE, state, chain, retiring: false, is_empty: false };
    Table { version: RoutingVersion(version), targets: vec![member], ..Table::default() }
}

/// Steps the node like a driver with working disks, and returns the names of the executed actions.
fn drive(node: &mut Node<()>, event: Event, now: u64) -> String {
    drive_on(node, event, now, |_| Closed::Intact, |_| Ok(()))
}

fn drive_on(
    node: &mut Node<()>,
    event: Event,
    now: u64,
    close: impl Fn(TargetId) -> Closed,
    open: impl Fn(bool) -> Result<(), OpenError>,
) -> String {
    let mut todo = std::collections::VecDeque::from(node.step(event, Nanos(now)));
    let mut done = Vec::new();
    while let Some(action) = todo.pop_front() {
        let (word, answer) = match action {
            Action::Open { target, wipe_reason, .. } => {
                let word = if wipe_reason.is_some() { "empty+open" } else { "open" };
                (word, Some(Event::Opened(target, open(wipe_reason.is_some()))))
            }
            Action::Close(target) => ("close", Some(Event::Closed(target, close(target)))),
            Action::Delete(_) => ("delete", None),
            Action::Send(_, target::Event::Chain(_)) => ("chain", None),
            Action::Send(_, target::Event::Lease(_)) => ("lease", None),
            Action::Send(_, target::Event::Sessions(_)) => ("sessions", None),
            Action::Send(..) => ("event", None),
            Action::Confirm => ("confirm", Some(Event::Confirmed)),
            Action::Report => ("report", None),
            Action::Unavailable(..) => ("idle", None),
        };
        done.push(word);
        todo.extend(answer.into_iter().flat_map(|answer| node.step(answer, Nanos(now))));
    }
    done.join(" ")
}

fn heartbeat_reply(published: u64) -> Event {
    let (lease, published) = (Duration::from_nanos(100), RoutingVersion(published));
    Event::HeartbeatReply { sent: Nanos(5), lease, published, full: Vec::new(), isolated: vec![ONE] }
}

/// A node whose start the manager has acknowledged. Its lease has expired.
fn registered() -> Node<()> {
    let mut node = Node::new(PAUSE);
    let (sent, lease, published) = (Nanos::ZERO, Duration::from_nanos(1), RoutingVersion(0));
    drive(
        &mut node,
        Event::HeartbeatReply { sent, lease, published, full: Vec::new(), isolated: Vec::new() },
        0,
    );
    node
}

fn failed(is_full: bool, is_unusable: bool) -> Result<(), OpenError> {
    Err(OpenError { reason: "no".into(), is_full, is_unusable })
}

#[test]
fn a_target_is_opened_once_and_receives_every_table() {
    let mut node = registered();
    assert_eq!(
        drive(&mut node, Event::Table(table(3, Serving)), 1),
        "open sessions lease chain confirm report"
    );
    assert_eq!(drive(&mut node, Event::Table(table(4, Serving)), 1), "chain confirm report");
    assert_eq!(drive(&mut node, Event::Table(table(4, Offline)), 1), "", "an old table is ignored");
    assert_eq!(node.reports()[&ONE].local, LocalState::UpToDate);
    // No lease is accepted with an outdated table.
    assert_eq!(drive(&mut node, heartbeat_reply(5), 1), "event");
    assert_eq!(node.lease_until(), Nanos(1));
    assert_eq!(drive(&mut node, heartbeat_reply(4), 1), "event lease");
    assert_eq!(node.lease_until(), Nanos(105));
}

#[test]
fn targets_get_no_chain_before_the_manager_knows_of_the_start() {
    let mut node = Node::new(PAUSE);
    assert_eq!(drive(&mut node, Event::Table(table(3, Serving)), 1), "open sessions lease confirm report");
    assert_eq!(drive(&mut node, heartbeat_reply(4), 1), "event");
    assert_eq!(drive(&mut node, Event::Table(table(4, LastSrv)), 1), "confirm report");
    assert_eq!(drive(&mut node, heartbeat_reply(4), 1), "event lease chain");
    assert_eq!(drive(&mut node, heartbeat_reply(4), 1), "event lease");
}

#[test]
fn an_opening_target_is_not_reported_and_blocks_new_tables() {
    let mut node: Node<()> = registered();
    let actions = node.step(Event::Table(table(3, Serving)), Nanos(1));
    assert!(matches!(actions[..], [Action::Open { .. }]));
    assert!(node.reports().is_empty() && node.version() == RoutingVersion(0));
    assert!(node.step(Event::Table(table(4, Serving)), Nanos(1)).is_empty());
    let sent = node.step(Event::Opened(ONE, Ok(())), Nanos(1));
    assert!(matches!(sent[..], [Action::Send(..), Action::Send(..), Action::Send(..), Action::Confirm]));
    assert_eq!(node.version(), RoutingVersion(0), "the target has not applied the table yet");
    node.step(Event::Confirmed, Nanos(1));
    assert_eq!(node.version(), RoutingVersion(3));
    assert_eq!(drive(&mut node, Event::Table(table(4, Serving)), 1), "chain confirm report");
}

#[test]
fn unusable_data_are_wiped_only_if_the_chain_has_continued() {
    let damaged = |_| Closed::Damaged("torn".into());
    let lost = |_| Closed::DiskFailed("gone".into());
    let unusable = |emptied: bool| if emptied { Ok(()) } else { failed(false, true) };
    let begun = || {
        let mut node = registered();
        drive(&mut node, Event::Table(table(3, Serving)), 1);
        node
    };
    let out = || Event::Table(table(4, Offline));
    // The chain version is the one at which it left, so it waits for the next.
    let emptied = "close empty+open sessions lease confirm report";
    assert_eq!(drive_on(&mut begun(), out(), 1, damaged, |_| Ok(())), emptied);
    assert_eq!(drive_on(&mut begun(), out(), 1, lost, |_| Ok(())), "close idle confirm report");
    let again = "close open empty+open sessions lease confirm report";
    assert_eq!(drive_on(&mut begun(), out(), 1, |_| Closed::Intact, unusable), again);
    let first = Event::Table(table(3, LastSrv));
    assert_eq!(drive_on(&mut registered(), first, 1, lost, unusable), "open idle confirm report");
}

#[test]
fn a_full_target_is_reopened_with_exponential_backoff() {
    let mut node = registered();
    drive(&mut node, Event::Table(table(3, Serving)), 1);
    let second = |n: f64| (n * 1e9) as u64;
    let offline = |opening, is_temporary| {
        let reason = "full".to_owned();
        Event::Offline { target: ONE, opening, reason, is_temporary }
    };
    assert_eq!(drive(&mut node, offline(9, true), 1), "", "another opening's machine");
    assert_eq!(drive(&mut node, offline(1, true), 1), "report");
    assert_eq!(node.reports()[&ONE].local, LocalState::Offline);
    // It is not reopened before the manager has taken it out of service.
    assert_eq!(drive(&mut node, Event::Tick, second(9.0)), "");
    assert_eq!(drive(&mut node, Event::Table(table(4, Offline)), second(9.0)), "confirm report");
    assert_eq!(drive(&mut node, Event::Tick, second(9.0)), "");
    let disk_full = |node: &mut _, now| {
        drive_on(node, Event::Tick, second(now), |_| Closed::Intact, |_| failed(true, true))
    };
    assert_eq!(disk_full(&mut node, 9.9), "");
    assert_eq!(disk_full(&mut node, 10.1), "close report open idle", "never emptied for it");
    assert_eq!(disk_full(&mut node, 10.2), "");
    assert_eq!(disk_full(&mut node, 12.1), "");
    assert_eq!(drive(&mut node, Event::Tick, second(12.3)), "close report open sessions lease");
    assert_eq!(drive(&mut node, Event::Table(table(5, Waiting)), second(13.0)), "chain confirm report");
    assert_eq!(drive(&mut node, Event::Table(table(6, Syncing)), second(13.0)), "chain confirm report");
}

#[test]
fn a_replaced_target_stops_and_can_be_reinstated() {
    let mut node = registered();
    drive(&mut node, Event::Table(table(3, Serving)), 1);
    let mut asked = table(4, Serving);
    asked.targets[0].retiring = true;
    assert_eq!(drive(&mut node, Event::Table(asked.clone()), 1), "close idle confirm report");
    assert_eq!(node.reports()[&ONE].local, LocalState::Offline);
    asked.version = RoutingVersion(5);
    assert_eq!(drive(&mut node, Event::Table(asked), 1), "confirm report");
    assert_eq!(
        drive(&mut node, Event::Table(table(6, LastSrv)), 1),
        "open sessions lease chain confirm report"
    );
    let gone = Table { version: RoutingVersion(7), removed: vec![ONE], ..Table::default() };
    assert_eq!(drive(&mut node, Event::Table(gone), 1), "close delete confirm report");
    assert!(node.unavailable_reason(ONE).is_none());
}

#[test]
fn a_stopped_node_opens_no_targets() {
    let mut node = registered();
    drive(&mut node, Event::Table(table(3, Serving)), 1);
    assert_eq!(drive(&mut node, Event::Stop, 1), "close");
    assert_eq!(drive(&mut node, Event::Table(table(4, Serving)), 1), "");
    assert!(node.reports().is_empty());
}

#[test]
fn an_empty_target_that_has_served_stays_closed_until_its_data_return() {
    let mut node = registered();
    let empty = |version| {
        let mut table = table(version, LastSrv);
        table.targets[0].is_empty = true;
        Event::Table(table)
    };
    assert_eq!(drive(&mut node, empty(2), 1), "idle confirm report");
    assert_eq!(drive(&mut node, empty(3), 1), "confirm report");
    assert!(node.reports()[&ONE].is_missing);
    assert_eq!(
        drive(&mut node, Event::Table(table(4, LastSrv)), 1),
        "open sessions lease chain confirm report"
    );
    assert!(!node.reports()[&ONE].is_missing);
}
