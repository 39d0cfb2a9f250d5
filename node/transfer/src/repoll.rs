//! A future whose parts wake each other, without a trip through the scheduler.

use futures::task::AtomicWaker;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

#[derive(Default)]
struct Wakes {
    woken: AtomicBool,
    /// Empty while the future is polled.
    task: AtomicWaker,
}

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.woken.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

/// Polls a future once more if it wakes itself. Its task would otherwise yield, which wakes another
/// worker, and lets QUIC send a packet before the other streams have written.
pub(crate) async fn repolled<F: Future>(future: F) -> F::Output {
    let (mut future, wakes) = (std::pin::pin!(future), Arc::<Wakes>::default());
    let waker = Waker::from(wakes.clone());
    std::future::poll_fn(|cx| {
        wakes.task.take();
        for _ in 0..2 {
            wakes.woken.store(false, Ordering::SeqCst);
            let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
            if polled.is_ready() {
                return polled;
            }
            if !wakes.woken.load(Ordering::SeqCst) {
                break;
            }
        }
        wakes.task.register(cx.waker());
        if wakes.woken.load(Ordering::SeqCst) {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_task_is_woken_for_all_but_the_first_wake_from_within() {
        for (own_wakes, polls) in [(0, 1), (1, 2), (5, 2)] {
            let (task, mut seen) = (Arc::<Wakes>::default(), Vec::new());
            let inner = std::future::poll_fn(|cx| {
                seen.push(cx.waker().clone());
                if seen.len() <= own_wakes {
                    cx.waker().wake_by_ref();
                }
                Poll::<()>::Pending
            });
            let waker = Waker::from(task.clone());
            assert!(
                Box::pin(repolled(inner))
                    .as_mut()
                    .poll(&mut Context::from_waker(&waker))
                    .is_pending()
            );
            assert_eq!((seen.len(), task.woken.load(Ordering::SeqCst)), (polls, own_wakes > 1));
            seen[0].wake_by_ref();
            assert!(task.woken.load(Ordering::SeqCst));
        }
    }
}
