//! Tasks that start on the caller's thread.

use firefly_types::lock;
use futures::future::BoxFuture;
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use tokio::runtime::Handle;

struct Parked {
    runtime: Handle,
    state: Mutex<State>,
}

enum State {
    Polling,
    Waiting(BoxFuture<'static, ()>),
    Woken,
}

impl Wake for Parked {
    fn wake(self: Arc<Self>) {
        let before = std::mem::replace(&mut *lock(&self.state), State::Woken);
        if let State::Waiting(task) = before {
            self.runtime.spawn(task);
        }
    }
}

/// Polls the task once on this thread, and moves it to the runtime when it is first woken. So no other thread wakes up
/// for a task that ends at once, or while a task waits for a reply.
pub fn spawn_eagerly(runtime: &Handle, mut task: BoxFuture<'static, ()>) {
    let parked = Arc::new(Parked { runtime: runtime.clone(), state: Mutex::new(State::Polling) });
    let (_context, waker) = (runtime.enter(), Waker::from(parked.clone()));
    if task.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
        return;
    }
    let mut state = lock(&parked.state);
    if matches!(*state, State::Polling) {
        *state = State::Waiting(task);
    } else {
        drop(state);
        runtime.spawn(task);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn a_task_reaches_the_runtime_only_when_it_is_woken() {
        let runtime = Handle::current();
        for wakes_itself in [false, true] {
            let ((start, started), (end, ended)) = (oneshot::channel(), oneshot::channel());
            let task = async move {
                if wakes_itself {
                    std::future::poll_fn(|context| {
                        context.waker().wake_by_ref();
                        std::task::Poll::Ready(())
                    })
                    .await;
                }
                end.send(started.await).unwrap();
            };
            spawn_eagerly(&runtime, Box::pin(task));
            assert_eq!(runtime.metrics().num_alive_tasks(), usize::from(wakes_itself));
            start.send(7).unwrap();
            assert_eq!(ended.await, Ok(Ok(7)));
        }
    }
}
