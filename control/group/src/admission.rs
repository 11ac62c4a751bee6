//! The wait of a member that has no data, until it is ordered to found a group or is added to one.

use crate::group::{Host, has_store};
use crate::links::client;
use firefly_proto::store::ListMembersRequest;
use firefly_store::founding::{self, Admission, Start};
use std::time::Duration;

/// The marker file with which an operator orders a new group in an empty directory. It is lost with the directory, so
/// data loss is not mistaken for a first start.
pub const BOOTSTRAP_FILE: &str = "founds";

/// Interval between checks for the marker, or for a restored store.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for asking a group how it lists this member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after a contact that did not admit this member. A leader sends ten messages a second.
const CONTACT_PAUSE: Duration = Duration::from_millis(500);

impl Host {
    /// What this member does with its directory as it is now.
    pub fn start(&self) -> Start {
        founding::start(self.id, has_store(&self.dir), self.dir.join(BOOTSTRAP_FILE).exists())
    }

    /// Waits until the store may be opened or created. `check` can forbid the founding of a group.
    pub async fn admitted<F: Future<Output = Result<(), String>>>(&self, check: impl Fn() -> F) {
        let (mut orders, mut contacts) = (self.orders.lock().await, self.contact.subscribe());
        // Why this member is known not to be the first of a new group.
        let mut refusal = None;
        loop {
            match self.start() {
                Start::Open => break,
                Start::Found => match check().await {
                    Ok(()) => break,
                    Err(why) => self.report_wait(why),
                },
                Start::Wait => self.report_wait(refusal.clone().unwrap_or_else(|| self.awaited())),
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                Some(order) = orders.recv() => {
                    let outcome = match (&refusal, founding::start(self.id, false, true)) {
                        (Some(why), _) => Err(why.clone()),
                        (None, Start::Found) => check().await,
                        (None, _) => Err(format!("only member 1 founds a group, and this is member {}", self.id)),
                    };
                    let is_founder = outcome.is_ok();
                    // An order whose sender has given up no longer counts: its evidence may be old.
                    if order.send(outcome).is_ok() && is_founder {
                        break;
                    }
                }
                Ok(()) = contacts.changed() => {
                    let address = contacts.borrow_and_update().clone();
                    match self.admission(&address).await {
                        Admission::Join => break,
                        Admission::Lost => refusal = Some(self.lost()),
                        Admission::ReservedId => {
                            refusal = Some("member ID 1 cannot be added to a group: set a new `member.id`".to_owned());
                        }
                        Admission::Wait => {}
                    }
                    tokio::time::sleep(CONTACT_PAUSE).await;
                }
            }
        }
        self.end_wait();
    }

    async fn admission(&self, sender: &str) -> Admission {
        let ask = async { client(sender, &self.secret).ok()?.list_members(ListMembersRequest {}).await.ok() };
        let Ok(Some(reply)) = tokio::time::timeout(REQUEST_TIMEOUT, ask).await else {
            return Admission::Wait;
        };
        let view = reply.into_inner();
        if !["", self.role].contains(&view.role.as_str()) {
            return Admission::Wait;
        }
        let votes = view.members.iter().find(|member| member.id == self.id).map(|member| member.votes);
        let leads = view.members.iter().any(|member| member.id == view.own_id && member.leads);
        founding::admission(self.id, votes, leads)
    }

    fn awaited(&self) -> String {
        let Self { role, id, address, .. } = self;
        match founding::start(*id, false, true) {
            Start::Found => {
                "its data directory is empty, and it waits for `ff store add` to found a new cluster. If the \
                             cluster has run before, see docs/recovery.md"
                    .to_owned()
            }
            _ => format!(
                "its data directory is empty, and it waits to be added to its group, by `ff cluster` or by `ff store \
                 add {role} {id} {address}`. If the group is lost, see docs/recovery.md"
            ),
        }
    }

    fn lost(&self) -> String {
        format!(
            "its data directory is empty, but its group has had a member {}, for example before a reinstallation: \
             replace the member as in docs/recovery.md",
            self.id
        )
    }
}
