//! The task that compares users' credentials with the Unix accounts of the scheduler's machine. `auth::accounts` decides
//! what a difference means.

use crate::actor::Handle;
use crate::auth::{Absences, AccountId, Finding, Gate, LocalFiles, Token, machine_name};
use firefly_types::account;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// How often the machine's own files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often a directory service is asked.
const REVIEW_INTERVAL: Duration = Duration::from_secs(60);
/// How long a request waits for the name service, if it can do without an answer.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(crate) struct AccountWatch {
    gate: Gate,
    actor: Handle,
    machine: String,
}

impl AccountWatch {
    pub(crate) fn new(gate: Gate, actor: Handle) -> Self {
        Self { gate, actor, machine: machine_name() }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        tokio::join!(self.follow_accounts(), self.find_key_holders());
    }

    async fn follow_accounts(&self) {
        let (started, mut absences, mut last) = (Instant::now(), Absences::default(), None);
        loop {
            let (newcomers, now) = (self.gate.newcomers(), started.elapsed());
            let version =
                Some((LocalFiles::version(), newcomers.len(), now.as_secs() / REVIEW_INTERVAL.as_secs()));
            if version != last {
                last = version;
                let ids = self.gate.people().account_ids().chain(newcomers).collect();
                self.review(ids, &mut absences, now).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Release 0.5.0 has given file keys to Unix accounts without recording them.
    async fn find_key_holders(&self) {
        let Ok(keys) = self.gate.keys() else { return };
        let uids = keys.unix_uids().await;
        let named =
            move || Vec::from_iter(uids.into_iter().filter_map(|uid| Some((account::user_name(uid)?, uid))));
        spawn_blocking(named)
            .await
            .into_iter()
            .flatten()
            .for_each(|(user, uid)| self.gate.notice(&user, uid));
    }

    /// Looks the accounts up, and stores what follows. Returns whether all of them exist.
    async fn review(&self, ids: BTreeSet<AccountId>, absences: &mut Absences, now: Duration) -> bool {
        let people = self.gate.people();
        let look_up = move || {
            let files = LocalFiles::read()?;
            let find = |id: AccountId| {
                let (record, finding) = (people.access.account(&id.0, id.1), files.look_up(&id));
                (id, record.cloned().unwrap_or_default(), finding)
            };
            Some(Vec::from_iter(ids.into_iter().map(find)))
        };
        let Ok(Some(findings)) = spawn_blocking(look_up).await else { return false };
        let all_exist = findings.iter().all(|(.., finding)| matches!(finding, Finding::Present(_)));
        let updates = absences.review(&self.machine, findings, now);
        if !updates.is_empty() {
            // This fails only while the scheduler stops, and the next leader looks again.
            let _ = self.actor.update_accounts(updates).await;
        }
        all_exist
    }

    async fn review_one(&self, user: &str, uid: u32) -> bool {
        self.review([(user.to_owned(), uid)].into(), &mut Absences::default(), Duration::ZERO).await
    }

    /// Records the account of a new token now, because it may be deleted before the next round.
    pub(crate) async fn record(&self, token: &Token) {
        if let Some((uid, _)) = token.runs_as {
            let _ = timeout(LOOKUP_TIMEOUT, self.review_one(&token.user, uid)).await;
        }
    }

    /// Checks a token's account, and returns its groups. While the name service fails, they are the last known ones.
    pub(crate) async fn groups(&self, token: &Token) -> Vec<u32> {
        let Some((uid, gid)) = token.runs_as else { return Vec::new() };
        let known =
            self.gate.people().access.account(&token.user, uid).and_then(|it| it.groups(&self.machine));
        let current = async {
            let (exists, user) = (self.review_one(&token.user, uid).await, token.user.clone());
            (exists, spawn_blocking(move || account::groups_of(&user, gid)).await.unwrap_or_default())
        };
        let Some(known) = known else { return current.await.1 };
        match timeout(LOOKUP_TIMEOUT, current).await {
            Ok((true, groups)) => groups,
            _ => known,
        }
    }
}
