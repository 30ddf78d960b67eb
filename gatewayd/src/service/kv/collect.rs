//! Reads a whole range into memory, for a request that has to sort its items.

use super::range::is_latest;
use super::{KvService, continue_at};
use crate::auth::Caller;
use crate::limits::memory::{ITEM_OVERHEAD_BYTES, Reservation, SMALL_BYTES};
use crate::limits::responses::no_capacity;
use crate::router::as_latest_read_error;
use futures::FutureExt;
use mareedb_api::{ApiError, ErrorCode, v1};
use prost::Message;
use tokio::time::{Instant, timeout_at};

impl KvService {
    /// Returns the wanted items of a range, their revision and their memory. A request that keeps many of them while it
    /// reads another page takes the memory of a sort, and holds nothing while it waits for that.
    ///
    /// # Errors
    /// Returns VALUE_TOO_LARGE if the items exceed that memory, and OVERLOADED if it is in use until `deadline`.
    pub(crate) async fn collect(
        &self,
        caller: &Caller,
        range: v1::RangeRequest,
        is_wanted: impl Fn(&v1::Item) -> bool,
        deadline: Instant,
    ) -> Result<(Vec<v1::Item>, u64, Option<Reservation>), ApiError> {
        let (budget, bytes_max) = (&self.router.memory, self.router.memory.sizes.sort);
        let (mut request, mut items, mut bytes, mut memory) = (range.clone(), Vec::new(), 0, None);
        loop {
            let page = self.page_with_deadline(caller, &request, self.router.page_items(0), deadline).await;
            let page = page.map_err(|error| if is_latest(&range) { as_latest_read_error(error) } else { error })?;
            for item in page.items.into_iter().filter(&is_wanted) {
                bytes += item.encoded_len() + ITEM_OVERHEAD_BYTES;
                items.push(item);
            }
            let Some(next) = page.next else { return Ok((items, page.revision, memory)) };
            if bytes > bytes_max {
                let message = format!("the keys and values to list exceed this node's limit of {bytes_max} bytes");
                return Err(ApiError::new(ErrorCode::ValueTooLarge, message)
                    .with_remedy("List their prefix page by page, or raise limits.memory_bytes."));
            }
            continue_at(&mut request, page.revision, next);
            if bytes > SMALL_BYTES && memory.is_none() {
                // Boxed, because it is rare and would make the future of every such request larger.
                let mut turn = Box::pin(budget.sort(bytes_max));
                memory = turn.as_mut().now_or_never();
                if memory.is_none() {
                    (request, items, bytes) = (range.clone(), Vec::new(), 0);
                    memory = Some(timeout_at(deadline, turn).await.map_err(|_| no_capacity())?);
                }
            }
        }
    }
}
