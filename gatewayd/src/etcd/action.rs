//! Serves the calls with which operators manage users and members. Each has a record in the audit log.

use super::calls::UnaryHandler;
use super::measurement::measure;
use super::{Exchange, Response};
use crate::limits::memory::SMALL_BYTES;
use crate::service::etcd::EtcdError;
use axum::extract::Request;

impl Exchange<'_> {
    pub(super) async fn action(&self, handler: UnaryHandler, request: Request) -> Result<Response, EtcdError> {
        let response = async {
            let (message, _capacity) = self.read_message(request).await?;
            // No valid request is this large, and decoding a list of empty strings would multiply its size.
            if message.len() > SMALL_BYTES {
                return Err(EtcdError::TooLarge);
            }
            let entry = self.check_audited().await;
            let entry = entry.map_err(|error| self.api.service.explain_missing_admin(&self.auth.caller, error))?;
            let result = self.execute(handler, message).await;
            if let Some(mut entry) = entry {
                entry.set_action_outcome(result.as_ref().map_or_else(EtcdError::label, |_| "OK"));
            }
            Ok(self.response(self.encode(result?.message).await?))
        };
        measure(&self.api.router, self.call, response).await
    }
}
