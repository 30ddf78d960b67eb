//! Fuzzes shared memory with arbitrary content. A ring must return valid records or report corruption. A manifest must
//! parse or return an error. A status page must return the newest valid record or nothing.

use mareedb_ipc::CELL_BYTES_MAX;
use mareedb_ipc::testing::{parse_inheritance, read_from_slots, receive_from_image};
use mareedb_ipc::wire::{decode, encode};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;

const CAPACITY: usize = 4096;

#[derive(Serialize, Deserialize)]
enum Input {
    /// A head position and checksummed records. The byte after each payload selects how the record is corrupted.
    Records(u64, Vec<(Vec<u8>, u8)>),
    /// A ring with arbitrary tail, head and data.
    Words(u64, u64, Vec<u8>),
    /// The bytes of a manifest, which daemons receive hex-encoded.
    Manifest(Vec<u8>),
    /// A manifest as arbitrary text.
    Text(String),
    /// The two checksummed slots of a status page cell, each as (sequence number, payload, kind of corruption).
    Cell([(u64, Vec<u8>, u8); 2]),
    /// The two slots of a cell, with arbitrary sequence numbers and bytes.
    Slots([(u64, Vec<u8>); 2]),
}

/// Writes `bytes` to a ring image at `position`, wrapping around at the end.
fn put(image: &mut [u8], position: u64, bytes: &[u8]) {
    for (at, byte) in (position..).zip(bytes) {
        let offset = usize::try_from(at % CAPACITY as u64).expect("a ring offset fits in usize");
        image[offset] = *byte;
    }
}

fn records(head: u64, records: &[(Vec<u8>, u8)]) {
    let head = head & !7 & ((1 << 62) - 1);
    let mut image = vec![0xA5; CAPACITY];
    let mut tail = head;
    let mut intact = head < (1 << 62) - CAPACITY as u64;
    for (payload, fault) in records {
        let mut position = tail;
        let mut len = u32::try_from(payload.len()).expect("inputs are small");
        let mut bytes = payload.clone();
        match fault {
            1 => position = position.wrapping_sub(CAPACITY as u64),
            2 => len = len.wrapping_sub(1),
            3 => len = len.wrapping_add(1 << 20),
            _ => {}
        }
        let mut covered = position.to_le_bytes().to_vec();
        covered.extend_from_slice(&len.to_le_bytes());
        // Seed the checksum with the position and the length, as `ring::checksum` does.
        #[allow(clippy::cast_possible_truncation, reason = "both halves of the position are folded in")]
        let folded = (position >> 3) as u32 ^ (position >> 35) as u32;
        let crc = crc32c::crc32c_append(folded ^ len.rotate_left(16) ^ 0x4D41_5245, payload);
        if *fault == 4 && !bytes.is_empty() {
            bytes[0] ^= 1;
        }
        put(&mut image, tail, &covered);
        put(&mut image, tail.wrapping_add(12), &crc.to_le_bytes());
        put(&mut image, tail.wrapping_add(16), &bytes);
        let size = (16 + payload.len()).next_multiple_of(8) as u64;
        intact &= matches!(fault, 0 | 6..) && payload.len() <= CAPACITY / 4 - 16;
        tail = tail.wrapping_add(if *fault == 5 { size - 8 } else { size });
    }
    intact &= tail.wrapping_sub(head) <= CAPACITY as u64;
    let received = receive_from_image(tail, head, &image);
    if intact {
        let received = received.expect("an intact ring should be readable");
        assert_eq!(received.len(), records.len());
        for (got, (put, _)) in received.iter().zip(records) {
            assert_eq!(got[..], put[..]);
        }
    }
}

fn cell(slots: &[(u64, Vec<u8>, u8); 2]) {
    let images = slots.each_ref().map(|(sequence, payload, fault)| {
        let mut len = u32::try_from(payload.len()).expect("inputs are small");
        let mut crc = crc32c::crc32c_append(crc32c::crc32c(&sequence.to_le_bytes()), payload);
        match fault {
            1 => len = len.wrapping_add(1 << 20),
            2 => crc ^= 1,
            _ => {}
        }
        [&len.to_le_bytes()[..], &crc.to_le_bytes(), &payload[..]].concat()
    });
    let intact = |(sequence, payload, fault): &&(u64, Vec<u8>, u8)| {
        *sequence != 0 && !matches!(fault, 1 | 2) && payload.len() <= CELL_BYTES_MAX
    };
    let mut newest: Vec<_> = slots.iter().collect();
    newest.sort_by_key(|(sequence, ..)| Reverse(*sequence));
    let newest = newest.into_iter().find(intact);
    let expected = newest.and_then(|(_, payload, _)| decode::<String>(payload).ok());
    let actual = read_from_slots([(slots[0].0, &images[0]), (slots[1].0, &images[1])]);
    // A daemon never writes the same sequence number to both slots.
    if slots[0].0 != slots[1].0 {
        assert_eq!(actual, expected);
    }
}

pub fn run(bytes: &[u8]) {
    match decode::<Input>(bytes) {
        Ok(Input::Records(head, list)) => records(head, &list),
        Ok(Input::Words(tail, head, data)) => {
            let _ = receive_from_image(tail, head, &data);
            // Also try a tail that is close to the head.
            let _ = receive_from_image(head.wrapping_add(tail % 5000), head, &data);
        }
        Ok(Input::Manifest(bytes)) => {
            let text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            let _ = parse_inheritance(&text);
        }
        Ok(Input::Text(text)) => {
            let _ = parse_inheritance(&text);
        }
        Ok(Input::Cell(slots)) => cell(&slots),
        Ok(Input::Slots([first, second])) => {
            let _ = read_from_slots([(first.0, &first.1), (second.0, &second.1)]);
        }
        Err(_) => {}
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let record = |len: usize| (vec![7; len], 0);
    let mut inputs = vec![
        Input::Records(0, vec![record(0), record(5), record(1008)]),
        Input::Records(4088, vec![record(9), record(700), record(100)]),
        Input::Words(16, 0, vec![0; 16]),
        Input::Text("0g".into()),
    ];
    for fault in 1..6 {
        inputs.push(Input::Records(4096, vec![record(40), (vec![1; 20], fault)]));
    }
    let slot = |sequence: u64, fault: u8| (sequence, encode(&format!("words {sequence}")), fault);
    for (sequences, faults) in [
        ([2, 1], [0, 0]),
        ([2, 3], [0, 0]),
        ([2, 3], [0, 1]),
        ([4, 3], [2, 0]),
        ([0, 1], [0, 2]),
        ([u64::MAX - 1, u64::MAX], [0, 0]),
    ] {
        let [first, second] = [0usize, 1].map(|at| slot(sequences[at], faults[at]));
        inputs.push(Input::Cell([first, second]));
    }
    inputs.push(Input::Slots([(2, vec![0; 16]), (1, vec![0xff; 16])]));
    let node = mareedb_ipc::testing::NodeInProcess::small("{}");
    for role in mareedb_ipc::Role::DAEMONS {
        let (_, text) = node.memory().plan(role, &Default::default()).env;
        let bytes = (0..text.len()).step_by(2).filter_map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok());
        inputs.push(Input::Manifest(bytes.collect()));
    }
    inputs.iter().map(encode).collect()
}
