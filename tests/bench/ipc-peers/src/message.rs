//! Messages with a sequence number and a checksum, which let the receiver detect lost, duplicated or torn messages.

/// Size of the header: the sequence number, the phase, five words derived from the sequence number, and the checksum.
const HEADER_BYTES: usize = 64;
/// Minimum message size.
pub(crate) const BYTES_MIN: usize = HEADER_BYTES;

/// Per-word checksum multipliers. They are odd and have well-mixed bits.
const FACTORS: [u64; 7] = [
    0x9e37_79b9_7f4a_7c15,
    0xbf58_476d_1ce4_e5b9,
    0x94d0_49bb_1331_11eb,
    0xd6e8_feb8_6659_fd93,
    0xa076_1d64_78bd_642f,
    0xe703_7ed1_a0b4_28db,
    0x8ebc_6af0_9c88_c6e3,
];

/// Part of the run to which a message belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Sent before the measurement.
    WarmUp = 1,
    /// Included in the measurement.
    Measured = 2,
    /// The last message.
    End = 3,
}

/// A buffer that is reused for all messages.
pub(crate) struct Message {
    bytes: Vec<u8>,
}

impl Message {
    pub(crate) fn new(bytes: usize) -> Message {
        assert!(bytes >= BYTES_MIN, "a message must be at least as large as its header");
        let pattern = (0..bytes).map(|at| at.to_le_bytes()[0] ^ 0x5a);
        Message { bytes: pattern.collect() }
    }

    /// Writes the sequence number, phase and checksum, and returns the message.
    pub(crate) fn fill(&mut self, number: u64, phase: Phase) -> &[u8] {
        let mut words = [number, phase as u64, 0, 0, 0, 0, 0, 0];
        for at in 2..7 {
            words[at] = number.wrapping_mul(FACTORS[at]);
        }
        words[7] = checksum(&words);
        for (word, slot) in words.iter().zip(self.bytes.chunks_exact_mut(8)) {
            slot.copy_from_slice(&word.to_le_bytes());
        }
        if let Some(at) = trailer_at(self.bytes.len()) {
            self.bytes[at..].copy_from_slice(&(!number).to_le_bytes());
        }
        &self.bytes
    }
}

/// Returns the offset of the trailer, which repeats the sequence number, or `None` if the message is too short for one.
fn trailer_at(bytes: usize) -> Option<usize> {
    (bytes >= HEADER_BYTES + 8).then(|| bytes - 8)
}

fn checksum(words: &[u64; 8]) -> u64 {
    words[..7].iter().zip(FACTORS).fold(0, |sum, (word, factor)| sum ^ word.wrapping_mul(factor).rotate_left(17))
}

fn word(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// Verifies that `bytes` is the complete message with sequence number `number`, and returns its phase.
///
/// # Errors
/// Returns an error if the length, sequence number, checksum or phase is wrong.
pub(crate) fn check(bytes: &[u8], length: usize, number: u64) -> Result<Phase, String> {
    if bytes.len() != length {
        return Err(format!("message has {} bytes, expected {length}", bytes.len()));
    }
    let mut words = [0; 8];
    for (at, slot) in words.iter_mut().enumerate() {
        *slot = word(bytes, 8 * at);
    }
    let end = trailer_at(length).map_or(number, |at| !word(bytes, at));
    if words[0] != number || end != number || words[7] != checksum(&words) {
        return Err(format!(
            "wrong sequence number or checksum: got message {} (trailer {end}), expected {number}",
            words[0]
        ));
    }
    match words[1] {
        1 => Ok(Phase::WarmUp),
        2 => Ok(Phase::Measured),
        3 => Ok(Phase::End),
        other => Err(format!("message {number} has an invalid phase: {other}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_number_length_or_byte_is_an_error() {
        for bytes in [64, 1024] {
            let mut message = Message::new(bytes);
            let sent = message.fill(7, Phase::Measured).to_vec();
            assert_eq!(check(&sent, bytes, 7), Ok(Phase::Measured));
            assert!(check(&sent, bytes, 8).is_err());
            assert!(check(&sent[..bytes - 1], bytes, 7).is_err());
            for at in (0..HEADER_BYTES).chain(bytes - 8..bytes) {
                let mut torn = sent.clone();
                torn[at] ^= 1;
                assert!(check(&torn, bytes, 7).is_err(), "byte {at}");
            }
        }
    }
}
