//! The subset of IPv4 and TCP that the switch needs to read addresses and to reset or refuse connections.

use std::net::Ipv4Addr;

const TCP: u8 = 6;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
const HEADERS: usize = 40;
/// Start of the ephemeral port range. Servers listen on lower ports.
const EPHEMERAL_PORTS_FROM: u16 = 32_768;

/// Returns the source and destination of an IPv4 packet, or `None` for any other input.
pub(super) fn addresses(packet: &[u8]) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let header: &[u8; 20] = packet.first_chunk()?;
    let at = |from: usize| Ipv4Addr::new(header[from], header[from + 1], header[from + 2], header[from + 3]);
    (header[0] >> 4 == 4).then(|| (at(12), at(16)))
}

/// Returns the TCP header of a packet.
fn tcp(packet: &[u8]) -> Option<&[u8; 20]> {
    addresses(packet)?;
    let words = usize::from(packet[0] & 0x0f);
    (packet[9] == TCP).then(|| packet.get(words * 4..)?.first_chunk())?
}

/// Returns whether the packet is the SYN that opens a connection.
pub(super) fn is_syn(packet: &[u8]) -> bool {
    tcp(packet).is_some_and(|tcp| tcp[13] & (SYN | ACK) == SYN)
}

/// Returns whether the packet's sender initiated the connection.
pub(super) fn is_from_initiator(packet: &[u8]) -> bool {
    let to = |tcp: &[u8; 20]| u16::from_be_bytes([tcp[2], tcp[3]]);
    tcp(packet).is_some_and(|tcp| to(tcp) < EPHEMERAL_PORTS_FROM)
}

/// Builds RST segments for both ends of the packet's established connection. Each appears to come from the opposite
/// end.
pub(super) fn reset_segments(packet: &[u8]) -> Option<[Vec<u8>; 2]> {
    let tcp = tcp(packet)?;
    if tcp[13] & (SYN | RST) != 0 || tcp[13] & ACK == 0 {
        return None;
    }
    let (source, destination) = addresses(packet)?;
    let ports: [u8; 4] = *tcp.first_chunk()?;
    let back = [ports[2], ports[3], ports[0], ports[1]];
    let (seq, ack) = (&tcp[4..8], &tcp[8..12]);
    Some([
        reset(source, destination, ports, seq, ack),
        // The receiver's next sequence number is what the sender has acknowledged.
        reset(destination, source, back, ack, seq),
    ])
}

/// Builds the RST that a closed port sends in response to a SYN. Returns `None` for other packets.
pub(super) fn refusal(packet: &[u8]) -> Option<Vec<u8>> {
    if !is_syn(packet) {
        return None;
    }
    let tcp = tcp(packet)?;
    let (source, destination) = addresses(packet)?;
    let seq = u32::from_be_bytes(*tcp[4..].first_chunk()?);
    let acknowledged = seq.wrapping_add(1).to_be_bytes();
    let back = [tcp[2], tcp[3], tcp[0], tcp[1]];
    Some(reset(destination, source, back, &[0; 4], &acknowledged))
}

fn reset(source: Ipv4Addr, destination: Ipv4Addr, ports: [u8; 4], seq: &[u8], ack: &[u8]) -> Vec<u8> {
    let mut packet = vec![0u8; HEADERS];
    packet[0] = 0x45;
    packet[3] = 40;
    packet[8] = 64;
    packet[9] = TCP;
    packet[12..16].copy_from_slice(&source.octets());
    packet[16..20].copy_from_slice(&destination.octets());
    let sum = checksum(&[&packet[..20]]);
    packet[10..12].copy_from_slice(&sum.to_be_bytes());
    packet[20..24].copy_from_slice(&ports);
    packet[24..28].copy_from_slice(seq);
    packet[28..32].copy_from_slice(ack);
    packet[32] = 5 << 4;
    packet[33] = RST | ACK;
    let pseudo = [0, TCP, 0, 20];
    let sum = checksum(&[&packet[12..20], &pseudo, &packet[20..]]);
    packet[36..38].copy_from_slice(&sum.to_be_bytes());
    packet
}

/// Computes the RFC 1071 checksum over parts of even length.
fn checksum(parts: &[&[u8]]) -> u16 {
    let mut sum: u32 = parts
        .iter()
        .flat_map(|part| part.as_chunks::<2>().0)
        .map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]])))
        .sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).expect("folded above")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(flags: u8) -> Vec<u8> {
        let [a, b] = [Ipv4Addr::new(10, 0, 0, 1), Ipv4Addr::new(10, 0, 0, 2)];
        let mut packet = reset(a, b, [1, 2, 3, 4], &[0, 0, 0, 7], &[0, 0, 0, 9]);
        packet[33] = flags;
        packet
    }

    #[test]
    fn a_connection_is_reset_at_both_ends_with_their_own_numbers() {
        let [forth, back] = reset_segments(&segment(ACK)).unwrap();
        assert_eq!(addresses(&forth), addresses(&segment(ACK)));
        assert_eq!(&forth[24..28], &[0, 0, 0, 7]);
        let (a, b) = addresses(&forth).unwrap();
        assert_eq!(addresses(&back), Some((b, a)));
        assert_eq!(&back[20..24], &[3, 4, 1, 2]);
        assert_eq!(&back[24..28], &[0, 0, 0, 9]);
        // The checksum of data that includes its own checksum is zero.
        assert_eq!(checksum(&[&forth[..20]]), 0);
    }

    #[test]
    fn a_syn_is_refused_and_never_reset() {
        assert!(is_syn(&segment(SYN)));
        assert_eq!(reset_segments(&segment(SYN)), None);
        assert_eq!(refusal(&segment(ACK)), None);
        let response = refusal(&segment(SYN)).unwrap();
        assert_eq!(&response[28..32], &[0, 0, 0, 8]);
    }

    #[test]
    fn initiator_is_identified_by_port() {
        let mut packet = segment(ACK);
        packet[22..24].copy_from_slice(&7001u16.to_be_bytes());
        assert!(is_from_initiator(&packet));
        packet[22..24].copy_from_slice(&40_000u16.to_be_bytes());
        assert!(!is_from_initiator(&packet));
        assert!(!is_from_initiator(&[]));
    }

    #[test]
    fn invalid_packets_have_no_addresses() {
        assert_eq!(addresses(&[]), None);
        assert_eq!(addresses(&[0x60; 40]), None);
        assert_eq!(reset_segments(&[0x4f; 30]), None);
    }
}
