//! Offloads the conversion of large JSON documents and messages to another thread.
//!
//! A single thread serves all clients and relays all messages between nodes. JSON with megabytes of base64 takes tens
//! of milliseconds, so a few dozen concurrent pages would make that thread miss its heartbeats.

use tokio::sync::Semaphore;

/// Below this size, converting inline is faster than handing off to another thread.
const LARGE_BYTES: usize = 64 << 10;
/// Limits the number of concurrent conversions.
static THREADS: Semaphore = Semaphore::const_new(2);

/// Converts a document of about `bytes` bytes.
pub(crate) async fn convert<T: Send + 'static>(bytes: usize, convert: impl FnOnce() -> T + Send + 'static) -> T {
    if bytes < LARGE_BYTES {
        return convert();
    }
    offload(convert).await
}

/// Runs a conversion on another thread.
pub(crate) async fn offload<T: Send + 'static>(convert: impl FnOnce() -> T + Send + 'static) -> T {
    let permit = THREADS.acquire().await.expect("the semaphore is never closed");
    let converted = tokio::task::spawn_blocking(move || {
        let converted = convert();
        drop(permit);
        converted
    });
    converted.await.expect("a panic terminates the process")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread::current;

    #[tokio::test]
    async fn only_large_documents_go_to_another_thread() {
        let here = current().id();
        assert_eq!(convert(100, || current().id()).await, here);
        assert_ne!(convert(LARGE_BYTES, || current().id()).await, here);
    }
}
