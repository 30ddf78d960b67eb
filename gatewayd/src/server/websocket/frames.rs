//! Splits what a client sends into data and control frames.
//!
//! Only the frame headers are left to tungstenite. Its message API would buffer whole messages in both directions,
//! outside the node's memory budgets.

use bytes::{Buf, Bytes, BytesMut};
use std::io::Cursor;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

/// The size limit of a control frame's payload (RFC 6455, 5.5).
const CONTROL_BYTES_MAX: u64 = 125;

/// Something that a client has sent.
#[derive(Debug, PartialEq, Eq)]
pub enum Received {
    /// A part of a text or binary message.
    Data {
        /// The unmasked bytes.
        bytes: Bytes,
        /// Whether the message ends with them.
        is_last: bool,
    },
    /// A ping, with its payload.
    Ping(Bytes),
    /// The request to close the WebSocket.
    Close,
}

/// The client has violated the WebSocket protocol.
#[derive(Debug, PartialEq, Eq)]
pub struct ProtocolError;

/// A frame whose payload has not been passed on in full.
struct Frame {
    opcode: OpCode,
    is_final: bool,
    /// The mask, rotated so that its first byte applies to the next byte of the payload.
    mask: [u8; 4],
    bytes_left: u64,
}

/// Decodes the frames of one client. It passes data on as it arrives, and so retains less than one control frame.
#[derive(Default)]
pub struct FrameDecoder {
    frame: Option<Frame>,
    /// Whether the next data frame must continue a message.
    is_in_message: bool,
}

impl FrameDecoder {
    /// Removes the next item from `input`. Returns `None` if more input is needed.
    pub fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Received>, ProtocolError> {
        loop {
            if self.frame.is_none() {
                self.frame = self.start_frame(input)?;
            }
            let Some(frame) = &mut self.frame else { return Ok(None) };
            let count = input.len().min(usize::try_from(frame.bytes_left).unwrap_or(usize::MAX));
            let is_complete = count as u64 == frame.bytes_left;
            if !is_complete && (count == 0 || matches!(frame.opcode, OpCode::Control(_))) {
                return Ok(None);
            }
            let bytes: Bytes =
                input[..count].iter().zip(frame.mask.iter().cycle()).map(|(byte, mask)| byte ^ mask).collect();
            input.advance(count);
            frame.mask.rotate_left(count % 4);
            frame.bytes_left -= count as u64;
            let received = match frame.opcode {
                OpCode::Data(_) => Some(Received::Data { bytes, is_last: is_complete && frame.is_final }),
                OpCode::Control(Control::Ping) => Some(Received::Ping(bytes)),
                OpCode::Control(Control::Close) => Some(Received::Close),
                OpCode::Control(_) => None,
            };
            if is_complete {
                self.frame = None;
            }
            if received.is_some() {
                return Ok(received);
            }
        }
    }

    /// Returns the number of bytes that the current frame still has, or 0 between frames.
    pub(super) fn bytes_left(&self) -> usize {
        self.frame.as_ref().map_or(0, |frame| usize::try_from(frame.bytes_left).unwrap_or(usize::MAX))
    }

    /// Removes and validates a frame header, if it is complete.
    fn start_frame(&mut self, input: &mut BytesMut) -> Result<Option<Frame>, ProtocolError> {
        let mut cursor = Cursor::new(&input[..]);
        let Some((header, length)) = FrameHeader::parse(&mut cursor).map_err(|_| ProtocolError)? else {
            return Ok(None);
        };
        let header_bytes = input.len() - cursor.remaining();
        input.advance(header_bytes);
        let FrameHeader { is_final, rsv1: false, rsv2: false, rsv3: false, opcode, mask: Some(mask) } = header else {
            return Err(ProtocolError);
        };
        let is_valid = match opcode {
            OpCode::Data(kind) => std::mem::replace(&mut self.is_in_message, !is_final) == (kind == Data::Continue),
            OpCode::Control(_) => is_final && length <= CONTROL_BYTES_MAX,
        };
        if is_valid { Ok(Some(Frame { opcode, is_final, mask, bytes_left: length })) } else { Err(ProtocolError) }
    }
}

/// Returns the header of a frame for the client.
pub(super) fn header(opcode: OpCode, is_final: bool, payload_bytes: usize) -> Vec<u8> {
    let (header, mut encoded) = (FrameHeader { is_final, opcode, ..FrameHeader::default() }, Vec::new());
    header.format(payload_bytes as u64, &mut encoded).expect("writing to a vector cannot fail");
    encoded
}
