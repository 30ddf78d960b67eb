//! Offloads the conversion of large JSON documents to another thread.
//!
//! A single thread serves all clients and relays all messages between nodes. JSON with megabytes of base64 takes tens
//! of milliseconds, so a few dozen concurrent pages would make that thread miss its heartbeats.

use crate::limits::responses;
use crate::router::Router;
use mareedb_api::ApiError;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Below this size, converting inline is faster than handing off to another thread.
const LARGE_BYTES: usize = 64 << 10;
/// Limits the number of concurrent conversions.
static THREADS: Semaphore = Semaphore::const_new(2);

/// Converts a document of about `bytes` bytes. Use this for requests and for responses that must not be rejected.
pub(crate) async fn convert<T: Send + 'static>(bytes: usize, convert: impl FnOnce() -> T + Send + 'static) -> T {
    if bytes < LARGE_BYTES {
        return convert();
    }
    let permit = THREADS.acquire().await.expect("the semaphore is never closed");
    let converted = tokio::task::spawn_blocking(move || {
        let converted = convert();
        drop(permit);
        converted
    });
    converted.await.expect("a panic terminates the process")
}

/// Converts the result of a read, holding capacity during the conversion. The response acquires its own capacity
/// afterwards.
///
/// # Errors
/// Returns `OVERLOADED` if no capacity is available.
pub(super) async fn convert_response<T: Send + 'static>(
    router: &Router,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    if bytes < LARGE_BYTES {
        return Ok(work());
    }
    let now = Instant::now();
    let capacity = responses::wait_for_capacity(&router.response_bytes, bytes, now).await;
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
    async fn pages_waiting_for_a_thread_hold_capacity() {
        let node = TestNode::new(Config::default());
        let router = &node.router;
        let page = router.response_bytes.max() / 8;
        let taken = convert_response(router, page, {
            let budget = router.response_bytes.clone();
            move || budget.is_full(budget.max() - page)
        });
        assert!(taken.await.unwrap());
        assert!(!router.response_bytes.is_full(router.response_bytes.max() - page));
        let rejected = convert_response(router, 2 * router.response_bytes.max(), || ()).await;
        assert_eq!(rejected.unwrap_err().code, ErrorCode::Overloaded);
    }
}
