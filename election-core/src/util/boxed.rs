//! [`boxed_work`]: keeps the application's futures off the stack.

use std::pin::Pin;

/// Moves `work`, and each future that it returns, to the heap.
///
/// In a debug build, every function and `async` block that wraps a future copies it on the stack, so a future of a
/// few hundred KiB would overflow a thread's stack. A function that applications call therefore boxes their future
/// before it does anything else with it. Such a function cannot be an `async fn`, which stores its arguments twice.
pub fn boxed_work<A, F>(work: impl FnMut(A) -> F) -> impl FnMut(A) -> Pin<Box<F>> {
    let mut work = Box::new(work);
    move |argument| Box::pin(work(argument))
}
