//! `srun`'s connection to one command of its step.

use super::wire::{self, Frame, Message, Run};
use super::{JobContext, handshake};
use std::io;
use tokio::sync::mpsc;

/// A task's index and its next frame, or `None` when its connection closes.
pub(super) type TaskEvent = (usize, Option<Frame>);

/// Relays one task's connection: sends the command and later frames, and forwards the replies.
pub(super) async fn relay(
    context: JobContext,
    rank: u32,
    run: Run,
    mut orders: mpsc::UnboundedReceiver<Frame>,
    events: mpsc::Sender<TaskEvent>,
) {
    let task = run.task as usize;
    let begin = async {
        let mut stream = handshake::connect(&context.hub, &context.secret).await?;
        wire::write(&mut stream, &Message::Take(rank).into()).await?;
        wire::write(&mut stream, &Message::Run(run).into()).await?;
        Ok::<_, io::Error>(stream)
    };
    if let Ok(stream) = begin.await {
        let (mut from, mut to) = tokio::io::split(stream);
        let writer = tokio::spawn(async move {
            while let Some(frame) = orders.recv().await {
                if wire::write(&mut to, &frame).await.is_err() {
                    return;
                }
            }
            // Keep the connection open, because closing it terminates the command.
            std::future::pending::<()>().await;
        });
        while let Ok(Some(frame)) = wire::read(&mut from).await {
            if events.send((task, Some(frame))).await.is_err() {
                break;
            }
        }
        writer.abort();
    }
    let _ = events.send((task, None)).await;
}
