//! Runs a store's calls concurrently, or cancels them before they have finished.
//!
//! The conformance cases use these functions to check the clauses "Atomic" and "Cancel safe" of the
//! [`Store`](crate::Store) contract. The kit cannot see inside a call, so it measures a call's progress in polls.

use std::{future::poll_fn, pin::pin, sync::Barrier, task::Poll, thread};

use futures_util::future::{join, maybe_done};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::block_in_place,
};

/// How often a case repeats a [`burst`] of calls. A single burst can miss a race.
pub(crate) const BURSTS: usize = 5;

/// How many threads make the calls of a burst.
const THREADS: usize = 8;

/// Makes `calls_per_thread` calls on each of [`THREADS`] threads at the same moment, and returns all results.
///
/// On a current-thread runtime, the same number of calls is interleaved in the caller's task instead.
pub(crate) async fn burst<F, T>(calls_per_thread: usize, call: impl Fn() -> F + Sync) -> Vec<T>
where
    F: Future<Output = T> + Send,
    T: Send,
{
    let runtime = Handle::current();
    if runtime.runtime_flavor() == RuntimeFlavor::CurrentThread {
        let calls = (0..THREADS * calls_per_thread).map(|_| call()).collect();
        return await_all(calls).await;
    }

    // The calls borrow the store, so they run on scoped threads and not in spawned tasks.
    let start_together = Barrier::new(THREADS);
    let run_thread = || {
        let calls = (0..calls_per_thread).map(|_| call()).collect();
        start_together.wait();
        runtime.block_on(await_all(calls))
    };
    block_in_place(|| {
        thread::scope(|scope| {
            let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(run_thread)).collect();
            threads.into_iter().flat_map(|thread| thread.join().expect("a call panicked")).collect()
        })
    })
}

/// Awaits all calls concurrently in the caller's task, and returns their results in the order in which they finished.
pub(crate) async fn await_all<F: Future>(calls: Vec<F>) -> Vec<F::Output> {
    let mut pending: Vec<_> = calls.into_iter().map(Box::pin).collect();
    let mut outputs = Vec::new();

    poll_fn(|cx| {
        pending.retain_mut(|call| match call.as_mut().poll(cx) {
            Poll::Ready(output) => {
                outputs.push(output);
                false
            }
            Poll::Pending => true,
        });
        if pending.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;

    outputs
}

/// Polls `first` up to `lead_polls` times on its own, and then awaits both calls concurrently.
pub(crate) async fn join_with_lead<A: Future, B: Future>(
    lead_polls: usize,
    first: A,
    second: B,
) -> (A::Output, B::Output) {
    // `maybe_done` keeps the output if the call finishes during its lead.
    let mut first = pin!(maybe_done(first));
    poll_at_most(lead_polls, first.as_mut()).await;

    let ((), second_output) = join(first.as_mut(), second).await;
    let first_output = first.take_output().expect("the join has awaited it");
    (first_output, second_output)
}

/// Polls a call at most `max_polls` times, and then drops it. Returns `None` if the call has not finished by then.
pub(crate) async fn poll_at_most<F: Future>(max_polls: usize, call: F) -> Option<F::Output> {
    if max_polls == 0 {
        return None;
    }

    let mut call = pin!(call);
    let mut polls = 0;
    poll_fn(|cx| {
        polls += 1;
        match call.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if polls == max_polls => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}
