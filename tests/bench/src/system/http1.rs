//! A minimal REST client. Like the minimal gRPC client, it leaves most of the CPU to the servers.

use bytes::Buf;
use mareedb_client::Io;
use mareedb_testbed::tls::security;
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// An HTTP/1.1 connection that sends one request at a time.
pub(super) struct Http1 {
    addr: SocketAddr,
    host: String,
    /// `None` before the first request, and after one that did not complete.
    stream: Option<Box<dyn Io>>,
    buffer: Vec<u8>,
}

impl Http1 {
    pub(super) fn new(addr: SocketAddr) -> Http1 {
        Http1 { addr, host: addr.to_string(), stream: None, buffer: Vec::with_capacity(4 << 10) }
    }

    /// Sends a request for a key and reads the whole response. Fails unless its status is 200.
    pub(super) async fn send(&mut self, method: &str, key: &str, value: &[u8]) -> io::Result<()> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => Box::pin(security(self.addr).open(&self.host, b"http/1.1")).await?,
        };
        let (host, length) = (&self.host, value.len());
        let head = format!("{method} /v1/kv/{key} HTTP/1.1\r\nhost: {host}\r\ncontent-length: {length}\r\n\r\n");
        stream.write_all_buf(&mut Buf::chain(head.as_bytes(), value)).await?;
        stream.flush().await?;
        self.buffer.clear();
        loop {
            if stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if let Some((status, body)) = parse(&self.buffer)? {
                self.stream = Some(stream);
                return match status {
                    200 => Ok(()),
                    _ => Err(io::Error::other(format!("{status}: {}", String::from_utf8_lossy(body)))),
                };
            }
        }
    }
}

/// Returns the status and body of a response, or `None` if it is incomplete.
fn parse(bytes: &[u8]) -> io::Result<Option<(u16, &[u8])>> {
    let mut headers = [httparse::EMPTY_HEADER; 16];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(start) = response.parse(bytes).map_err(io::Error::other)? else {
        return Ok(None);
    };
    let length = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
    let length = length.and_then(|header| str::from_utf8(header.value).ok()?.parse::<usize>().ok());
    let length = length.ok_or_else(|| io::Error::other("the response has no valid Content-Length"))?;
    Ok(response.code.zip(bytes[start..].get(..length)))
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn a_response_counts_only_once_its_whole_body_has_arrived() {
        let response = b"HTTP/1.1 429 Too Many Requests\r\nContent-Length: 4\r\n\r\nbusy";
        for end in 0..response.len() {
            assert_eq!(parse(&response[..end]).unwrap(), None);
        }
        assert_eq!(parse(response).unwrap(), Some((429, &b"busy"[..])));
    }
}
