//! Forwards hyper's frames to the client, and holds them while the shared connection window is exhausted.

use super::{Connection, WAITING_MAX};
use crate::server::fast_path::frames::{
    self, HEADER_BYTES, Header, complete_frame_len, data_bytes, flag, kind, setting,
};
use bytes::{Buf, BufMut, BytesMut};
use tokio::time::Instant;

/// The default size of the client's HPACK dynamic table.
const TABLE_BYTES: u32 = 4096;

impl Connection {
    /// Inspects hyper's output and forwards it to the client.
    pub fn forward_to_client(&mut self) {
        while self.out.len() <= WAITING_MAX
            && self.held_bytes <= self.held_max
            && let Some(len) = complete_frame_len(&self.from_hyper)
        {
            let mut frame = self.from_hyper.split_to(len);
            let header = Header::parse(&frame).expect("the frame is complete");
            let has_end = matches!(header.kind, kind::DATA | kind::HEADERS) && header.has(flag::END_STREAM);
            if has_end || header.kind == kind::RST_STREAM {
                self.on_stream_closed(header.stream);
            }
            match header.kind {
                // Held frames were produced under the old settings, so they must precede the acknowledgement.
                kind::SETTINGS if header.has(flag::ACK) && self.held.is_empty() => {
                    self.out.unsplit(frame);
                    self.on_acknowledged();
                    self.send_waiting();
                    continue;
                }
                kind::SETTINGS if header.has(flag::ACK) => {
                    self.held_bytes += frame.len();
                    self.held.push_back(frame);
                    continue;
                }
                kind::SETTINGS if !self.has_settings => {
                    self.has_settings = true;
                    let mut settings = BytesMut::with_capacity(len + 6);
                    frames::put_header(&mut settings, header.len + 6, kind::SETTINGS, 0, 0);
                    for mut entry in frame[HEADER_BYTES..].chunks(6) {
                        match self.first_window {
                            Some(bytes) if entry.starts_with(&setting::INITIAL_WINDOW_SIZE.to_be_bytes()) => {
                                settings.put_u16(entry.get_u16());
                                settings.put_u32(bytes);
                            }
                            _ => settings.put_slice(entry),
                        }
                    }
                    settings.put_u16(setting::HEADER_TABLE_SIZE);
                    settings.put_u32(0);
                    frame = settings;
                }
                kind::GOAWAY if header.len >= 4 => {
                    let last = (&frame[HEADER_BYTES..]).get_u32().max(self.last_intercepted);
                    frame[HEADER_BYTES..HEADER_BYTES + 4].copy_from_slice(&last.to_be_bytes());
                    self.last_allowed = self.last_allowed.min(last);
                }
                kind::DATA | kind::HEADERS | kind::RST_STREAM
                    if !self.held.is_empty() || data_bytes(&frame) > self.window =>
                {
                    if self.held.is_empty() {
                        self.held_since = Instant::now();
                    }
                    self.held_bytes += frame.len();
                    self.held.push_back(frame);
                    self.send_held();
                    continue;
                }
                kind::DATA => {
                    self.window -= data_bytes(&frame);
                    self.out.unsplit(frame);
                    // Interleave fast-path responses, which a steady stream from hyper would otherwise starve.
                    self.send_next();
                    continue;
                }
                // hyper announces the new table size itself.
                kind::HEADERS => self.smaller_table = None,
                _ => {}
            }
            self.out.unsplit(frame);
        }
    }

    /// Returns how many more bytes hyper may start to write. It can always complete a frame.
    pub fn room_for_hyper(&self) -> usize {
        match complete_frame_len(&self.from_hyper) {
            Some(_) => 0,
            None => WAITING_MAX.saturating_sub(self.out.len()).max(1),
        }
    }

    /// Returns the size of the frames from hyper that are blocked by flow control.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Returns the time when the held frames from hyper last made progress, or `None` if there are none.
    pub fn held_since(&self) -> Option<Instant> {
        (!self.held.is_empty()).then_some(self.held_since)
    }

    /// Sends the held frames from hyper as far as the window allows. The first frame that does not fit is split, so
    /// that hyper makes progress with small windows too.
    pub(super) fn send_held(&mut self) {
        while let Some(mut frame) = self.held.pop_front() {
            let bytes = data_bytes(&frame);
            if bytes > self.window {
                let part = usize::try_from(self.window).unwrap_or(0);
                if part > 0 {
                    self.held_since = Instant::now();
                    let header = Header::parse(&frame).expect("the frame is complete");
                    let rest = frame.split_off(HEADER_BYTES + part);
                    frames::put(&mut self.out, kind::DATA, 0, header.stream, &frame[HEADER_BYTES..]);
                    self.window = 0;
                    self.held_bytes -= part;
                    frame.clear();
                    frames::put(&mut frame, kind::DATA, header.flags, header.stream, &rest);
                }
                self.held.push_front(frame);
                return;
            }
            self.held_since = Instant::now();
            self.held_bytes -= frame.len();
            self.window -= bytes;
            let is_acknowledgement = Header::parse(&frame).is_some_and(|of| of.kind == kind::SETTINGS);
            self.out.unsplit(frame);
            if is_acknowledgement {
                self.on_acknowledged();
            }
        }
    }

    fn on_acknowledged(&mut self) {
        let Some(settings) = self.settings.pop_front() else {
            return;
        };
        if let Some(bytes) = settings.table_bytes.filter(|bytes| *bytes < TABLE_BYTES) {
            self.smaller_table = Some(bytes);
        }
        if let Some(window) = settings.stream_window {
            let more = window - std::mem::replace(&mut self.stream_window, window);
            for open in self.streams.values_mut() {
                open.window += more;
            }
        }
    }
}
