//! Keeps the request bodies of the etcd port with their clients until there is memory for them (ETCD-17, ADR 53).
//!
//! A client may send a whole flow-control window on each stream without being asked, and h2 gives all streams the same
//! window. The connection therefore advertises a smaller *first window* than h2 has been configured with. It grants the
//! difference to a stream once its handler, which then knows the size of the request, waits for more of the body.

use super::coalescing::Coalescing;

const FRAME_HEADER_BYTES: usize = 9;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const SETTINGS_INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

/// Replaces the initial window size in the SETTINGS frame with which a server starts its output.
pub(super) fn advertise(output: &mut [u8], window_bytes: u32) {
    let (header, rest) = output.split_first_chunk_mut::<FRAME_HEADER_BYTES>().expect("h2 writes whole frames");
    assert_eq!(header[3], SETTINGS, "a connection starts with its settings");
    let mut settings = rest[..usize::from(u16::from_be_bytes([header[1], header[2]]))].chunks_exact_mut(6);
    let setting = settings.find(|setting| setting.starts_with(&SETTINGS_INITIAL_WINDOW_SIZE));
    setting.expect("h2 has been given a window size")[2..].copy_from_slice(&window_bytes.to_be_bytes());
}

/// Encodes a frame that enlarges the window of a stream.
pub(super) fn window_update(stream: u32, bytes: u32) -> Vec<u8> {
    [&[0, 0, 4, WINDOW_UPDATE, 0][..], &stream.to_be_bytes(), &bytes.to_be_bytes()].concat()
}

/// The part of a stream's window that its client may not have been granted yet.
pub(super) struct WithheldWindow {
    socket: Coalescing,
    stream: u32,
    /// The size of the part, or 0 once it has been granted.
    bytes: u32,
    has_data: bool,
}

impl WithheldWindow {
    pub(super) fn new(socket: Coalescing, stream: u32, bytes: u32) -> WithheldWindow {
        WithheldWindow { socket, stream, bytes, has_data: false }
    }

    /// Records that the handler has received a part of the body.
    pub(super) fn on_data(&mut self) {
        self.has_data = true;
    }

    /// Records that the handler waits for the client.
    pub(super) fn on_wait(&mut self) {
        if self.has_data && self.bytes > 0 {
            self.socket.grant_window(self.stream, std::mem::take(&mut self.bytes));
        }
    }
}

impl Drop for WithheldWindow {
    fn drop(&mut self) {
        // Otherwise a client that never reads could accumulate any number of grants.
        if self.bytes == 0 {
            self.socket.cancel_grant(self.stream);
        }
    }
}
