//! A server whose clients are alive and have a cache of size zero. Without polls, it would fence them as unresponsive.

use super::{Client, Target, call};
use firefly_proto::meta::{RecalledReply, RecalledRequest, WatchReply, WatchRequest};
use firefly_proto::methods::meta as method;
use fs3_meta::{Meta, MetaError};
use futures::future::try_join_all;
use std::sync::Arc;

/// The clients 1 to 3 poll during each request, and acknowledge every recall at once.
pub struct Live(pub Arc<Meta>);

impl Live {
    async fn while_polling<T>(
        &self,
        work: impl Future<Output = Result<T, MetaError>>,
    ) -> Result<T, MetaError> {
        let mut pollers = Vec::new();
        for id in 1..=3 {
            let mut poll = WatchRequest { caller: Client::new(id, 0, 0).same(), ..Default::default() };
            poll.instance = call::<_, WatchReply>(&self.0, method::WATCH, &poll).await?.instance;
            pollers.push(self.acknowledge_recalls(poll));
        }
        tokio::select! {
            biased;
            failed = try_join_all(pollers) => Err(failed.expect_err("only an error ends the polls")),
            done = work => done,
        }
    }

    async fn acknowledge_recalls(&self, poll: WatchRequest) -> Result<(), MetaError> {
        loop {
            let reply: WatchReply = call(&self.0, method::WATCH, &poll).await?;
            let ids = reply.recalls.iter().map(|recall| recall.id).collect();
            let done = RecalledRequest { caller: poll.caller.clone(), ids, open: Vec::new() };
            call::<_, RecalledReply>(&self.0, method::RECALLED, &done).await?;
        }
    }
}

impl Target for Live {
    async fn handle(&self, number: u16, head: &[u8]) -> Result<Vec<u8>, MetaError> {
        self.while_polling(self.0.handle(number, head)).await
    }

    async fn work(&self) -> Result<(), MetaError> {
        self.while_polling(self.0.work()).await
    }
}
