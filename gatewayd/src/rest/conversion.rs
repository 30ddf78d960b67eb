//! Converts large documents on another thread.
//!
//! One thread of this process serves all clients and passes all messages between nodes. JSON with megabytes of base64 takes it tens of
//! milliseconds, and some dozens of such pages at once kept it from its heartbeats.

use crate::limits::responses;
use crate::router::Router;
use mareedb_api::ApiError;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Smaller documents take less time than another thread would.
const LARGE_BYTES: usize = 64 << 10;
/// Documents that are converted at once.
static THREADS: Semaphore = Semaphore::const_new(2);

/// Converts a request's document, or an answer that is never refused, of about so many bytes.
pub(super) async fn convert<T: Send + 'static>(bytes: usize, convert: impl FnOnce() -> T + Send + 'static) -> T {
    if bytes < LARGE_BYTES {
        return convert();
    }
    let permit = THREADS.acquire().await.expect("it is never closed");
    let converted = tokio::task::spawn_blocking(move || {
        let converted = convert();
        drop(permit);
        converted
    });
    converted.await.expect("a panic ends the process")
}

/// Converts what was read. It takes capacity meanwhile, and its answer takes its own after that.
///
/// # Errors
/// OVERLOADED: there is no capacity.
pub(super) async fn convert_answer<T: Send + 'static>(
    router: &Router,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    if bytes < LARGE_BYTES {
        return Ok(work());
    }
    let now = Instant::now();
    let capacity = responses::wait_for_capacity(&router.answer_bytes, bytes, now).await;
    let _capacity = capacity.ok_or_else(responses::no_capacity)?;
    Ok(convert(bytes, work).await)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use mareedb_api::ErrorCode;
    use mareedb_config::Config;
    use std::thread::current;

    #[tokio::test]
    async fn only_large_documents_go_to_another_thread() {
        let here = current().id();
        assert_eq!(convert(100, || current().id()).await, here);
        assert_ne!(convert(LARGE_BYTES, || current().id()).await, here);
    }

    #[tokio::test]
    async fn pages_that_wait_for_a_thread_take_capacity() {
        let node = TestNode::new(Config::default());
        let router = &node.router;
        let page = router.answer_bytes.max() / 8;
        let taken = convert_answer(router, page, {
            let budget = router.answer_bytes.clone();
            move || budget.is_full(budget.max() - page)
        });
        assert!(taken.await.unwrap());
        assert!(!router.answer_bytes.is_full(router.answer_bytes.max() - page));
        let refused = convert_answer(router, 2 * router.answer_bytes.max(), || ()).await;
        assert_eq!(refused.unwrap_err().code, ErrorCode::Overloaded);
    }
}
