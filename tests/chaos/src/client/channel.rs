//! A gRPC connection that distinguishes requests that were never sent from requests with an unknown outcome.

use super::{Failure, RESPONSE_TIMEOUT};
use mareedb_client::Channel;
use std::net::SocketAddr;
use std::time::Duration;
use tonic::Status;

/// A connection to one node, opened on first use.
pub(super) struct GrpcConnection {
    addr: SocketAddr,
    channel: Option<Channel>,
}

impl GrpcConnection {
    pub(super) fn new(addr: SocketAddr) -> GrpcConnection {
        GrpcConnection { addr, channel: None }
    }

    /// Makes a call without retrying. `classify` interprets the errors that the API defines.
    pub(super) async fn send<T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        call: impl FnOnce(Channel) -> F,
        classify: fn(&Status) -> Option<Failure>,
    ) -> Result<T, Failure> {
        let channel = self.channel().await?;
        let reason = match tokio::time::timeout(RESPONSE_TIMEOUT, call(channel)).await {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(status)) => match classify(&status) {
                Some(failure) => return Err(failure),
                None => format!("{:?}: {}", status.code(), status.message()),
            },
            Err(_) => "request timed out".to_owned(),
        };
        // Drop the channel: it would reconnect automatically and hide whether the next request was sent.
        self.channel = None;
        Err(Failure::Unknown(reason))
    }

    async fn channel(&mut self) -> Result<Channel, Failure> {
        if let Some(channel) = &self.channel {
            return Ok(channel.clone());
        }
        let (security, endpoint) = (mareedb_testbed::tls::security(self.addr), self.addr.to_string());
        let connect_error =
            |reason: &dyn std::fmt::Display| Failure::NoEffect(format!("cannot connect to {endpoint}: {reason}"));
        let connecting = security.connect(&endpoint, |endpoint| endpoint.connect_timeout(Duration::from_secs(1)));
        let channel = tokio::time::timeout(RESPONSE_TIMEOUT, connecting)
            .await
            .map_err(|error| connect_error(&error))?
            .map_err(|error| connect_error(&error))?;
        Ok(self.channel.insert(channel).clone())
    }
}
